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
INSERT INTO "rpcfw_instances" VALUES('0-00018bcfe5684f27cbe5db3d729595aeaf','shop',1700000010354);
INSERT INTO "rpcfw_instances" VALUES('relay-8d9001d32c6a703d95921a77115050f33dd823d3f1730bd35215dcbecad6dc20','0-00018bcfe5684f27cbe5db3d729595aeaf',0);
INSERT INTO "rpcfw_instances" VALUES('database','018bcfe56859af402f36bdddd31f4f98',0);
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
INSERT INTO "rpcfw_outbox" VALUES(1,'018bcfe5691acb38648015ccf462fecb','shop',1,'shop.sold','tea',X'83A66E756D62657201A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000284,1700000000414,'ConnectionError: the broker is unavailable');
INSERT INTO "rpcfw_outbox" VALUES(2,'018bcfe5691e31a6b4a92c8ab2c431a6','shop',1,'shop.sold','tea',X'83A66E756D62657202A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000286,0,'');
INSERT INTO "rpcfw_outbox" VALUES(3,'018bcfe5691f40042432a47e75e2f419','shop',1,'shop.sold','tea',X'83A66E756D62657203A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000287,0,'');
INSERT INTO "rpcfw_outbox" VALUES(4,'018bcfe569206d752230930db8792a0a','shop',1,'shop.sold','018bcfe569206d752230930db8792a0a',X'83A66E756D62657204A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000288,1700000000414,'ConnectionError: the broker is unavailable');
CREATE TABLE rpcfw_outbox_keys (
	id VARCHAR(200) NOT NULL, 
	delete_at BIGINT, 
	PRIMARY KEY (id)
);
INSERT INTO "rpcfw_outbox_keys" VALUES('tea',1700003600287);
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
INSERT INTO "rpcfw_steps" VALUES('1c5d01b34b5decb97dbcbaa88988a81bf2fcd2bf3a4aa458b020b2d469af2b9b-1c4c37475d30fa4db761cdb4ea5774ca9afb196308ec36330554ba94fdcaa351',1,'1c5d01b34b5decb97dbcbaa88988a81bf2fcd2bf3a4aa458b020b2d469af2b9b','type',1700000000072,NULL,X'31373030303030303030303737',X'9193A3646179A66E756D626572A57072696365',4611686018427387904);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56879b54da798c9df7542530f',1,'finished','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000137);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5689017e482986279bf279aa4',1,'finished','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363839303137653438323938363237396266323739616134',NULL,8322560000147);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568994a61707be20d911e7431',1,'finished','completed',0,X'81A47365617407',NULL,NULL,8007200000171);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568a0ec1ebe086fad97fe5b8a',1,'finished','completed',0,X'81A761646472657373A4426F6E6E',NULL,NULL,8007200000186);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568d50c76a7f762ba61583e12',1,'committed','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000216);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568db70ffc4b2a8158486cb35',1,'committed','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363864623730666663346232613831353834383663623335',NULL,8322560000222);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568e203c72c3d7462f5caadc5',1,'committed','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568ec8afe9236ab31b8e7142f',1,'committed','done',0,X'81A761646472657373A4426F6E6E',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568f5d7c3a71f1182401abbe1',1,'aborted','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000257);
INSERT INTO "rpcfw_steps" VALUES('018bcfe569067cd4520ef2d2bc5a46dd',1,'aborted','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363930363763643435323065663264326263356134366464',NULL,8322560000264);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5690c6539a315a629577247f0',1,'aborted','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5691168bdd8e0d89ae5647cd5',1,'aborted','undone',0,X'81A761646472657373A4426F6E6E',NULL,NULL,8007200000281);
INSERT INTO "rpcfw_steps" VALUES('0b975ac49be82a7d249a9ea3d5a835b348589cc436dd93d64cb578ae390fa475',1,'018bcfe5691acb38648015ccf462fecb','done',0,X'CEB97C1DA0A2616ABE33B7C6F4E740E8D5BD3ED7DFCFDEEA3A9B57E9E9604274',NULL,NULL,8322560000298);
INSERT INTO "rpcfw_steps" VALUES('3eeca801c3b7cc0e0deb708924eb4747db33cfed548960db2afa2895cd9baddc',1,'018bcfe569206d752230930db8792a0a','done',0,X'FD6D4350C696ACB1028C61842584CE414CFB157CD51D6BD78A96D3E14B79D7D0',NULL,NULL,8322560000299);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5691acb38648015ccf462fecb',1,'018bcfe5691acb38648015ccf462fecb','message',0,NULL,NULL,X'82A57472616365A0A964656C69766572656481D92C72706366772E5F70726F746F636F6C732E63616C6C732E737475622E73686F702E53746F636B2E636F756E7491B073686F702E53746F636B2F636F756E74',NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe569206d752230930db8792a0a',1,'018bcfe569206d752230930db8792a0a','message',0,NULL,NULL,X'82A57472616365A0A964656C69766572656481D92C72706366772E5F70726F746F636F6C732E63616C6C732E737475622E73686F702E53746F636B2E636F756E7491B073686F702E53746F636B2F636F756E74',NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56949083132d81e11cc8c9b2b',1,'open','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000336);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56954d4b1d6e76c721064e538',1,'open','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363935346434623164366537366337323130363465353338',NULL,8322560000343);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5695ae16fe03517c571824ec7',1,'open','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56960ecb1a033179317709e06',1,'open','done',0,X'81A761646472657373A4426F6E6E',NULL,NULL,NULL);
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
INSERT INTO "rpcfw_transactions" VALUES('finished','shop',1,'0-00018bcfe5684f27cbe5db3d729595aeaf','{"gid":"finished","timeout_s":3600,"action":"complete","outcome":"committed","branches":[{"name":"018bcfe56879b54da798c9df7542530f","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56859af402f36bdddd31f4f98.755a079a","tcp://127.0.0.1:30118","",""]},{"name":"018bcfe5689017e482986279bf279aa4","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56859af402f36bdddd31f4f98.755a079a","tcp://127.0.0.1:30118","",""]},{"name":"018bcfe568994a61707be20d911e7431","method":"shop.Stock/hold","is_pending":false,"trouble":"","note":"reservation","rows":["018bcfe56859af402f36bdddd31f4f98.755a079a","tcp://127.0.0.1:30118","",""]},{"name":"018bcfe568a0ec1ebe086fad97fe5b8a","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe56859af402f36bdddd31f4f98.755a079a","tcp://127.0.0.1:30118","",""]}],"owner":"018bcfe56874eeb48e8accbd1f48c399","attempt":1,"abort_reason":null}','',1700000000116,NULL,8007200000192);
INSERT INTO "rpcfw_transactions" VALUES('committed','shop',1,'0-00018bcfe5684f27cbe5db3d729595aeaf','{"gid":"committed","timeout_s":3600,"action":"complete","outcome":"committed","branches":[{"name":"018bcfe568d50c76a7f762ba61583e12","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56859af402f36bdddd31f4f98.755a079a","tcp://127.0.0.1:30118","",""]},{"name":"018bcfe568db70ffc4b2a8158486cb35","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56859af402f36bdddd31f4f98.755a079a","tcp://127.0.0.1:30118","",""]},{"name":"018bcfe568e203c72c3d7462f5caadc5","method":"shop.Stock/hold","is_pending":true,"trouble":"","note":"reservation","rows":["018bcfe56859af402f36bdddd31f4f98.755a079a","tcp://127.0.0.1:30118","",""]},{"name":"018bcfe568ec8afe9236ab31b8e7142f","method":"shop.Stock/ship","is_pending":true,"trouble":"","note":"after_commit","rows":["018bcfe56859af402f36bdddd31f4f98.755a079a","tcp://127.0.0.1:30118","",""]}],"owner":"018bcfe568d3702a955b18be129165fc","attempt":1,"abort_reason":null}','shop.Stock/hold: RpcError: UNAVAILABLE: the warehouse is closed',1700000000211,NULL,NULL);
INSERT INTO "rpcfw_transactions" VALUES('aborted','shop',1,'0-00018bcfe5684f27cbe5db3d729595aeaf','{"gid":"aborted","timeout_s":3600,"action":"undo","outcome":"aborted","branches":[{"name":"018bcfe568f5d7c3a71f1182401abbe1","method":"shop.Stock/take","is_pending":true,"trouble":"","note":"step","rows":["018bcfe56859af402f36bdddd31f4f98.755a079a","tcp://127.0.0.1:30118","","returned"]},{"name":"018bcfe569067cd4520ef2d2bc5a46dd","method":"shop.Stock/charge","is_pending":true,"trouble":"","note":"step","rows":["018bcfe56859af402f36bdddd31f4f98.755a079a","tcp://127.0.0.1:30118","","returned"]},{"name":"018bcfe5690c6539a315a629577247f0","method":"shop.Stock/hold","is_pending":true,"trouble":"","note":"reservation","rows":["018bcfe56859af402f36bdddd31f4f98.755a079a","tcp://127.0.0.1:30118","","returned"]},{"name":"018bcfe5691168bdd8e0d89ae5647cd5","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe56859af402f36bdddd31f4f98.755a079a","tcp://127.0.0.1:30118","","returned"]}],"owner":"018bcfe568f3cf2763478c8e0496cd9a","attempt":1,"abort_reason":{"step":"","code":"UNKNOWN","message":"LookupError; see the server''s log for details"}}','shop.Stock/hold: RpcError: UNAVAILABLE: the warehouse is closed',1700000000243,NULL,NULL);
INSERT INTO "rpcfw_transactions" VALUES('open','shop',1,'0-00018bcfe5684f27cbe5db3d729595aeaf','{"gid":"open","timeout_s":3600,"action":"","outcome":"open","branches":[{"name":"018bcfe56949083132d81e11cc8c9b2b","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56859af402f36bdddd31f4f98.755a079a","tcp://127.0.0.1:30118","",""]},{"name":"018bcfe56954d4b1d6e76c721064e538","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56859af402f36bdddd31f4f98.755a079a","tcp://127.0.0.1:30118","",""]},{"name":"018bcfe5695ae16fe03517c571824ec7","method":"shop.Stock/hold","is_pending":false,"trouble":"","note":"reservation","rows":["018bcfe56859af402f36bdddd31f4f98.755a079a","tcp://127.0.0.1:30118","",""]},{"name":"018bcfe56960ecb1a033179317709e06","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe56859af402f36bdddd31f4f98.755a079a","tcp://127.0.0.1:30118","",""]}],"owner":"018bcfe56943547f4459b930e694064b","attempt":1,"abort_reason":null}','',1700000000323,NULL,NULL);
CREATE INDEX ix_rpcfw_transactions_delete_at ON rpcfw_transactions (delete_at);
CREATE INDEX ix_rpcfw_steps_delete_at ON rpcfw_steps (delete_at);
CREATE INDEX ix_rpcfw_outbox_message_key ON rpcfw_outbox (message_key, due_at);
CREATE INDEX ix_rpcfw_outbox_keys_delete_at ON rpcfw_outbox_keys (delete_at);
COMMIT;
