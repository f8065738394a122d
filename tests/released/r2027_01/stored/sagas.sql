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
INSERT INTO "rpcfw_instances" VALUES('0-00018bcfe5685c0d3c7353b5f7eadd4183','shop',1700000010433);
INSERT INTO "rpcfw_instances" VALUES('relay-8d9001d32c6a703d95921a77115050f33dd823d3f1730bd35215dcbecad6dc20','0-00018bcfe5685c0d3c7353b5f7eadd4183',0);
INSERT INTO "rpcfw_instances" VALUES('database','018bcfe5686944393d8f7f2f2c2bc79b',0);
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
INSERT INTO "rpcfw_outbox" VALUES(1,'018bcfe5696384bb015b7c12d787dd25','shop',1,'shop.sold','tea',X'83A66E756D62657201A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000356,1700000000489,'ConnectionError: the broker is unavailable');
INSERT INTO "rpcfw_outbox" VALUES(2,'018bcfe56967c386984c009cebee8f88','shop',1,'shop.sold','tea',X'83A66E756D62657202A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000359,0,'');
INSERT INTO "rpcfw_outbox" VALUES(3,'018bcfe5696816d2f3c9ea5d5f65bbd3','shop',1,'shop.sold','tea',X'83A66E756D62657203A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000360,0,'');
INSERT INTO "rpcfw_outbox" VALUES(4,'018bcfe569697e9f18e2e1e66b0b7329','shop',1,'shop.sold','018bcfe569697e9f18e2e1e66b0b7329',X'83A66E756D62657204A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000361,1700000000489,'ConnectionError: the broker is unavailable');
CREATE TABLE rpcfw_outbox_keys (
	id VARCHAR(200) NOT NULL, 
	delete_at BIGINT, 
	PRIMARY KEY (id)
);
INSERT INTO "rpcfw_outbox_keys" VALUES('tea',1700003600360);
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
INSERT INTO "rpcfw_steps" VALUES('1c5d01b34b5decb97dbcbaa88988a81bf2fcd2bf3a4aa458b020b2d469af2b9b-1c4c37475d30fa4db761cdb4ea5774ca9afb196308ec36330554ba94fdcaa351',1,'1c5d01b34b5decb97dbcbaa88988a81bf2fcd2bf3a4aa458b020b2d469af2b9b','type',1700000000083,NULL,X'31373030303030303030303930',X'9193A3646179A66E756D626572A57072696365',4611686018427387904);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56896f2e168a77662704b6fdb',1,'finished','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000171);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568b45c4c438f9d06476b923e',1,'finished','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363862343563346334333866396430363437366239323365',NULL,8322560000184);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568c1473631a85b7c477c8e05',1,'finished','completed',0,X'81A47365617407',NULL,NULL,8007200000215);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568ca0770106d05f06363550b',1,'finished','completed',0,X'81A761646472657373A4426F6E6E',NULL,NULL,8007200000230);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56903bf5fc9a370d8d20f9f67',1,'committed','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000264);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5690d2395cb9afb81cba68852',1,'committed','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363930643233393563623961666238316362613638383532',NULL,8322560000274);
INSERT INTO "rpcfw_steps" VALUES('018bcfe569197e117fa6a562e0bb0d4f',1,'committed','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56921d480ed3c46115911f178',1,'committed','done',0,X'81A761646472657373A4426F6E6E',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5692cc2b37130347e1d2e1c63',1,'aborted','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000324);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5694ae7fd2b90ba4b1679893f',1,'aborted','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363934616537666432623930626134623136373938393366',NULL,8322560000333);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56953c1bf36f77a91734a6a31',1,'aborted','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56959c2bd66498bfc876a30b2',1,'aborted','undone',0,X'81A761646472657373A4426F6E6E',NULL,NULL,8007200000354);
INSERT INTO "rpcfw_steps" VALUES('f426c9f3aff6d1102304f3399e8fbe5603253d61ad64e754b50f6d50efd688c2',1,'018bcfe5696384bb015b7c12d787dd25','done',0,X'CEB97C1DA0A2616ABE33B7C6F4E740E8D5BD3ED7DFCFDEEA3A9B57E9E9604274',NULL,NULL,8322560000372);
INSERT INTO "rpcfw_steps" VALUES('afd7e209c322da21d63854909706324553a2790cadf2bf2b0a7c3010d951b36d',1,'018bcfe569697e9f18e2e1e66b0b7329','done',0,X'FD6D4350C696ACB1028C61842584CE414CFB157CD51D6BD78A96D3E14B79D7D0',NULL,NULL,8322560000373);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5696384bb015b7c12d787dd25',1,'018bcfe5696384bb015b7c12d787dd25','message',0,NULL,NULL,X'82A57472616365A0A964656C69766572656481D92C72706366772E5F70726F746F636F6C732E63616C6C732E737475622E73686F702E53746F636B2E636F756E7491B073686F702E53746F636B2F636F756E74',NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe569697e9f18e2e1e66b0b7329',1,'018bcfe569697e9f18e2e1e66b0b7329','message',0,NULL,NULL,X'82A57472616365A0A964656C69766572656481D92C72706366772E5F70726F746F636F6C732E63616C6C732E737475622E73686F702E53746F636B2E636F756E7491B073686F702E53746F636B2F636F756E74',NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5699b92fe844259251b8ebc07',1,'open','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000414);
INSERT INTO "rpcfw_steps" VALUES('018bcfe569a22764f9b51b585ee78298',1,'open','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363961323237363466396235316235383565653738323938',NULL,8322560000421);
INSERT INTO "rpcfw_steps" VALUES('018bcfe569aa026da50ab2b554814e3a',1,'open','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe569b18661393f901207da76fa',1,'open','done',0,X'81A761646472657373A4426F6E6E',NULL,NULL,NULL);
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
INSERT INTO "rpcfw_transactions" VALUES('finished','shop',1,'0-00018bcfe5685c0d3c7353b5f7eadd4183','{"gid":"finished","timeout_s":3600,"action":"complete","outcome":"committed","branches":[{"name":"018bcfe56896f2e168a77662704b6fdb","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe5686944393d8f7f2f2c2bc79b.d96955c0","tcp://127.0.0.1:27081","",""]},{"name":"018bcfe568b45c4c438f9d06476b923e","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe5686944393d8f7f2f2c2bc79b.d96955c0","tcp://127.0.0.1:27081","",""]},{"name":"018bcfe568c1473631a85b7c477c8e05","method":"shop.Stock/hold","is_pending":false,"trouble":"","note":"reservation","rows":["018bcfe5686944393d8f7f2f2c2bc79b.d96955c0","tcp://127.0.0.1:27081","",""]},{"name":"018bcfe568ca0770106d05f06363550b","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe5686944393d8f7f2f2c2bc79b.d96955c0","tcp://127.0.0.1:27081","",""]}],"owner":"018bcfe5688e270a072218d5e9ed4080","attempt":1,"abort_reason":null}','',1700000000142,NULL,8007200000239);
INSERT INTO "rpcfw_transactions" VALUES('committed','shop',1,'0-00018bcfe5685c0d3c7353b5f7eadd4183','{"gid":"committed","timeout_s":3600,"action":"complete","outcome":"committed","branches":[{"name":"018bcfe56903bf5fc9a370d8d20f9f67","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe5686944393d8f7f2f2c2bc79b.d96955c0","tcp://127.0.0.1:27081","",""]},{"name":"018bcfe5690d2395cb9afb81cba68852","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe5686944393d8f7f2f2c2bc79b.d96955c0","tcp://127.0.0.1:27081","",""]},{"name":"018bcfe569197e117fa6a562e0bb0d4f","method":"shop.Stock/hold","is_pending":true,"trouble":"","note":"reservation","rows":["018bcfe5686944393d8f7f2f2c2bc79b.d96955c0","tcp://127.0.0.1:27081","",""]},{"name":"018bcfe56921d480ed3c46115911f178","method":"shop.Stock/ship","is_pending":true,"trouble":"","note":"after_commit","rows":["018bcfe5686944393d8f7f2f2c2bc79b.d96955c0","tcp://127.0.0.1:27081","",""]}],"owner":"018bcfe568ffa8938ec08583abe29554","attempt":1,"abort_reason":null}','shop.Stock/hold: RpcError: UNAVAILABLE: the warehouse is closed',1700000000256,NULL,NULL);
INSERT INTO "rpcfw_transactions" VALUES('aborted','shop',1,'0-00018bcfe5685c0d3c7353b5f7eadd4183','{"gid":"aborted","timeout_s":3600,"action":"undo","outcome":"aborted","branches":[{"name":"018bcfe5692cc2b37130347e1d2e1c63","method":"shop.Stock/take","is_pending":true,"trouble":"","note":"step","rows":["018bcfe5686944393d8f7f2f2c2bc79b.d96955c0","tcp://127.0.0.1:27081","","returned"]},{"name":"018bcfe5694ae7fd2b90ba4b1679893f","method":"shop.Stock/charge","is_pending":true,"trouble":"","note":"step","rows":["018bcfe5686944393d8f7f2f2c2bc79b.d96955c0","tcp://127.0.0.1:27081","","returned"]},{"name":"018bcfe56953c1bf36f77a91734a6a31","method":"shop.Stock/hold","is_pending":true,"trouble":"","note":"reservation","rows":["018bcfe5686944393d8f7f2f2c2bc79b.d96955c0","tcp://127.0.0.1:27081","","returned"]},{"name":"018bcfe56959c2bd66498bfc876a30b2","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe5686944393d8f7f2f2c2bc79b.d96955c0","tcp://127.0.0.1:27081","","returned"]}],"owner":"018bcfe5692a0cd449deefe4d9148057","attempt":1,"abort_reason":{"step":"","code":"UNKNOWN","message":"LookupError; see the server''s log for details"}}','shop.Stock/hold: RpcError: UNAVAILABLE: the warehouse is closed',1700000000298,NULL,NULL);
INSERT INTO "rpcfw_transactions" VALUES('open','shop',1,'0-00018bcfe5685c0d3c7353b5f7eadd4183','{"gid":"open","timeout_s":3600,"action":"","outcome":"open","branches":[{"name":"018bcfe5699b92fe844259251b8ebc07","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe5686944393d8f7f2f2c2bc79b.d96955c0","tcp://127.0.0.1:27081","",""]},{"name":"018bcfe569a22764f9b51b585ee78298","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe5686944393d8f7f2f2c2bc79b.d96955c0","tcp://127.0.0.1:27081","",""]},{"name":"018bcfe569aa026da50ab2b554814e3a","method":"shop.Stock/hold","is_pending":false,"trouble":"","note":"reservation","rows":["018bcfe5686944393d8f7f2f2c2bc79b.d96955c0","tcp://127.0.0.1:27081","",""]},{"name":"018bcfe569b18661393f901207da76fa","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe5686944393d8f7f2f2c2bc79b.d96955c0","tcp://127.0.0.1:27081","",""]}],"owner":"018bcfe56998a810b090159755392ff4","attempt":1,"abort_reason":null}','',1700000000408,NULL,NULL);
CREATE INDEX ix_rpcfw_transactions_delete_at ON rpcfw_transactions (delete_at);
CREATE INDEX ix_rpcfw_steps_delete_at ON rpcfw_steps (delete_at);
CREATE INDEX ix_rpcfw_outbox_message_key ON rpcfw_outbox (message_key, due_at);
CREATE INDEX ix_rpcfw_outbox_keys_delete_at ON rpcfw_outbox_keys (delete_at);
COMMIT;
