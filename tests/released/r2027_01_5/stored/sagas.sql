BEGIN TRANSACTION;
CREATE TABLE effects (id TEXT, effect TEXT);
INSERT INTO "effects" VALUES('finished','book 7');
INSERT INTO "effects" VALUES('finished','ship Bonn');
INSERT INTO "effects" VALUES('inbox','1');
INSERT INTO "effects" VALUES('inbox','4');
CREATE TABLE rpcfw_instances (
	id VARCHAR(200) NOT NULL, 
	application VARCHAR(200) NOT NULL, 
	expires_at BIGINT NOT NULL, 
	PRIMARY KEY (id)
);
INSERT INTO "rpcfw_instances" VALUES('0-00018bcfe568259c31a1d838aa0c60d6a3','shop',1700000010162);
INSERT INTO "rpcfw_instances" VALUES('relay-8d9001d32c6a703d95921a77115050f33dd823d3f1730bd35215dcbecad6dc20','0-00018bcfe568259c31a1d838aa0c60d6a3',0);
INSERT INTO "rpcfw_instances" VALUES('database','018bcfe5682944767fed49853282560f',0);
CREATE TABLE rpcfw_outbox (
	number INTEGER NOT NULL, 
	id VARCHAR(200) NOT NULL, 
	application VARCHAR(200) NOT NULL, 
	format INTEGER NOT NULL, 
	topic VARCHAR(200) NOT NULL, 
	message_key VARCHAR(200) NOT NULL, 
	body BLOB NOT NULL, 
	sent_at BIGINT NOT NULL, 
	due_at BIGINT NOT NULL, 
	error TEXT NOT NULL, 
	PRIMARY KEY (number)
);
INSERT INTO "rpcfw_outbox" VALUES(1,'018bcfe5687da9e36721fecdcd1044ea','shop',1,'shop.sold','tea',X'83A66E756D62657201A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000126,1700000000240,'ConnectionError: the broker is unavailable');
INSERT INTO "rpcfw_outbox" VALUES(2,'018bcfe5687f0b67534959e5b46c3475','shop',1,'shop.sold','tea',X'83A66E756D62657202A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000127,0,'');
INSERT INTO "rpcfw_outbox" VALUES(3,'018bcfe568808c8fd4d6b0b85bbc0606','shop',1,'shop.sold','tea',X'83A66E756D62657203A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000128,0,'');
INSERT INTO "rpcfw_outbox" VALUES(4,'018bcfe56880b7dc29038a74e7573b01','shop',1,'shop.sold','018bcfe56880b7dc29038a74e7573b01',X'83A66E756D62657204A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000128,1700000000240,'ConnectionError: the broker is unavailable');
CREATE TABLE rpcfw_outbox_keys (
	id VARCHAR(200) NOT NULL, 
	delete_at BIGINT, 
	PRIMARY KEY (id)
);
INSERT INTO "rpcfw_outbox_keys" VALUES('tea',1700003600128);
CREATE TABLE rpcfw_steps (
	id VARCHAR(200) NOT NULL, 
	format INTEGER NOT NULL, 
	transaction_id VARCHAR(200) NOT NULL, 
	state VARCHAR(200) NOT NULL, 
	busy_until BIGINT NOT NULL, 
	arguments BLOB, 
	result BLOB, 
	metadata BLOB, 
	delete_at BIGINT, 
	PRIMARY KEY (id)
);
INSERT INTO "rpcfw_steps" VALUES('1c5d01b34b5decb97dbcbaa88988a81bf2fcd2bf3a4aa458b020b2d469af2b9b-1c4c37475d30fa4db761cdb4ea5774ca9afb196308ec36330554ba94fdcaa351',1,'1c5d01b34b5decb97dbcbaa88988a81bf2fcd2bf3a4aa458b020b2d469af2b9b','type',1700000000034,NULL,X'31373030303030303030303336',X'9193A3646179A66E756D626572A57072696365',4611686018427387904);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56839eaf9471eab5e377765ae',1,'finished','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000064);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56844e478add7f84d89508eb0',1,'finished','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363834346534373861646437663834643839353038656230',NULL,8322560000070);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56849f22b07a1d0519a46a12a',1,'finished','completed',0,X'81A47365617407',NULL,NULL,8007200000080);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5684c14bb3211c993e50cd7bd',1,'finished','completed',0,X'81A761646472657373A4426F6E6E',NULL,NULL,8007200000087);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568606a19db4bdb9b7031d78a',1,'committed','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000097);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56862810a4c6fb20a8ccd2fe4',1,'committed','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363836323831306134633666623230613863636432666534',NULL,8322560000100);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56866b36ea318750d77c17b0c',1,'committed','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568689049356f668680a25560',1,'committed','done',0,X'81A761646472657373A4426F6E6E',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5686c49f8f2de14883c8dd5ac',1,'aborted','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000113);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56873e2afbbb8b6798595fb48',1,'aborted','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363837336532616662626238623637393835393566623438',NULL,8322560000116);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568764c0244cfe1513cfee05f',1,'aborted','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5687963b8e5b0389ed0c43b0e',1,'aborted','undone',0,X'81A761646472657373A4426F6E6E',NULL,NULL,8007200000125);
INSERT INTO "rpcfw_steps" VALUES('a5a8310ea67df22595ab0723113399584946ccaed613391885c118074e12e812',1,'018bcfe5687da9e36721fecdcd1044ea','done',0,X'CEB97C1DA0A2616ABE33B7C6F4E740E8D5BD3ED7DFCFDEEA3A9B57E9E9604274',NULL,NULL,8322560000134);
INSERT INTO "rpcfw_steps" VALUES('b56651e8b64026ed5846d4c2137f1b0da55037ce1767119c6234cca7d52e97f4',1,'018bcfe56880b7dc29038a74e7573b01','done',0,X'FD6D4350C696ACB1028C61842584CE414CFB157CD51D6BD78A96D3E14B79D7D0',NULL,NULL,8322560000134);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5687da9e36721fecdcd1044ea',1,'018bcfe5687da9e36721fecdcd1044ea','message',0,NULL,NULL,X'82A57472616365A0A964656C69766572656481D92C72706366772E5F70726F746F636F6C732E63616C6C732E737475622E73686F702E53746F636B2E636F756E7491B073686F702E53746F636B2F636F756E74',NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56880b7dc29038a74e7573b01',1,'018bcfe56880b7dc29038a74e7573b01','message',0,NULL,NULL,X'82A57472616365A0A964656C69766572656481D92C72706366772E5F70726F746F636F6C732E63616C6C732E737475622E73686F702E53746F636B2E636F756E7491B073686F702E53746F636B2F636F756E74',NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568996a8cccee98874dd94946',1,'open','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000154);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5689c5966e18af27e3bd226f7',1,'open','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363839633539363665313861663237653362643232366637',NULL,8322560000157);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5689f2ece30bf896b231ab9b1',1,'open','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568a250d2cc07bd4841a497eb',1,'open','done',0,X'81A761646472657373A4426F6E6E',NULL,NULL,NULL);
CREATE TABLE rpcfw_transactions (
	id VARCHAR(200) NOT NULL, 
	application VARCHAR(200) NOT NULL, 
	format INTEGER NOT NULL, 
	instance VARCHAR(200) NOT NULL, 
	state TEXT NOT NULL, 
	error TEXT NOT NULL, 
	started_at BIGINT NOT NULL, 
	request TEXT, 
	delete_at BIGINT, 
	PRIMARY KEY (id, application)
);
INSERT INTO "rpcfw_transactions" VALUES('finished','shop',1,'0-00018bcfe568259c31a1d838aa0c60d6a3','{"gid":"finished","timeout_s":3600,"action":"complete","outcome":"committed","branches":[{"name":"018bcfe56839eaf9471eab5e377765ae","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe5682944767fed49853282560f.e6613324","tcp://127.0.0.1:27517","",""]},{"name":"018bcfe56844e478add7f84d89508eb0","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe5682944767fed49853282560f.e6613324","tcp://127.0.0.1:27517","",""]},{"name":"018bcfe56849f22b07a1d0519a46a12a","method":"shop.Stock/hold","is_pending":false,"trouble":"","note":"reservation","rows":["018bcfe5682944767fed49853282560f.e6613324","tcp://127.0.0.1:27517","",""]},{"name":"018bcfe5684c14bb3211c993e50cd7bd","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe5682944767fed49853282560f.e6613324","tcp://127.0.0.1:27517","",""]}],"owner":"018bcfe5683625ea8923682c8206dcf7","attempt":1,"abort_reason":null}','',1700000000054,NULL,8007200000090);
INSERT INTO "rpcfw_transactions" VALUES('committed','shop',1,'0-00018bcfe568259c31a1d838aa0c60d6a3','{"gid":"committed","timeout_s":3600,"action":"complete","outcome":"committed","branches":[{"name":"018bcfe568606a19db4bdb9b7031d78a","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe5682944767fed49853282560f.e6613324","tcp://127.0.0.1:27517","",""]},{"name":"018bcfe56862810a4c6fb20a8ccd2fe4","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe5682944767fed49853282560f.e6613324","tcp://127.0.0.1:27517","",""]},{"name":"018bcfe56866b36ea318750d77c17b0c","method":"shop.Stock/hold","is_pending":true,"trouble":"","note":"reservation","rows":["018bcfe5682944767fed49853282560f.e6613324","tcp://127.0.0.1:27517","",""]},{"name":"018bcfe568689049356f668680a25560","method":"shop.Stock/ship","is_pending":true,"trouble":"","note":"after_commit","rows":["018bcfe5682944767fed49853282560f.e6613324","tcp://127.0.0.1:27517","",""]}],"owner":"018bcfe5685e2acd6842e3bb5569ec61","attempt":1,"abort_reason":null}','shop.Stock/hold: RpcError: UNAVAILABLE: the warehouse is closed',1700000000094,NULL,NULL);
INSERT INTO "rpcfw_transactions" VALUES('aborted','shop',1,'0-00018bcfe568259c31a1d838aa0c60d6a3','{"gid":"aborted","timeout_s":3600,"action":"undo","outcome":"aborted","branches":[{"name":"018bcfe5686c49f8f2de14883c8dd5ac","method":"shop.Stock/take","is_pending":true,"trouble":"","note":"step","rows":["018bcfe5682944767fed49853282560f.e6613324","tcp://127.0.0.1:27517","","returned"]},{"name":"018bcfe56873e2afbbb8b6798595fb48","method":"shop.Stock/charge","is_pending":true,"trouble":"","note":"step","rows":["018bcfe5682944767fed49853282560f.e6613324","tcp://127.0.0.1:27517","","returned"]},{"name":"018bcfe568764c0244cfe1513cfee05f","method":"shop.Stock/hold","is_pending":true,"trouble":"","note":"reservation","rows":["018bcfe5682944767fed49853282560f.e6613324","tcp://127.0.0.1:27517","","returned"]},{"name":"018bcfe5687963b8e5b0389ed0c43b0e","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe5682944767fed49853282560f.e6613324","tcp://127.0.0.1:27517","","returned"]}],"owner":"018bcfe5686b6fb44d1ce701a2748e4a","attempt":1,"abort_reason":{"step":"","code":"UNKNOWN","message":"LookupError; see the server''s log for details"}}','shop.Stock/hold: RpcError: UNAVAILABLE: the warehouse is closed',1700000000107,NULL,NULL);
INSERT INTO "rpcfw_transactions" VALUES('open','shop',1,'0-00018bcfe568259c31a1d838aa0c60d6a3','{"gid":"open","timeout_s":3600,"action":"","outcome":"open","branches":[{"name":"018bcfe568996a8cccee98874dd94946","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe5682944767fed49853282560f.e6613324","tcp://127.0.0.1:27517","",""]},{"name":"018bcfe5689c5966e18af27e3bd226f7","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe5682944767fed49853282560f.e6613324","tcp://127.0.0.1:27517","",""]},{"name":"018bcfe5689f2ece30bf896b231ab9b1","method":"shop.Stock/hold","is_pending":false,"trouble":"","note":"reservation","rows":["018bcfe5682944767fed49853282560f.e6613324","tcp://127.0.0.1:27517","",""]},{"name":"018bcfe568a250d2cc07bd4841a497eb","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe5682944767fed49853282560f.e6613324","tcp://127.0.0.1:27517","",""]}],"owner":"018bcfe568989791b9352c8e8c2b7a0c","attempt":1,"abort_reason":null}','',1700000000152,NULL,NULL);
CREATE INDEX ix_rpcfw_transactions_delete_at ON rpcfw_transactions (delete_at);
CREATE INDEX ix_rpcfw_steps_delete_at ON rpcfw_steps (delete_at);
CREATE INDEX ix_rpcfw_outbox_message_key ON rpcfw_outbox (message_key, due_at);
CREATE INDEX ix_rpcfw_outbox_keys_delete_at ON rpcfw_outbox_keys (delete_at);
COMMIT;
