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
INSERT INTO "rpcfw_instances" VALUES('0-00018bcfe56833376e6806bd920c3090f0','shop',1700000010234);
INSERT INTO "rpcfw_instances" VALUES('relay-8d9001d32c6a703d95921a77115050f33dd823d3f1730bd35215dcbecad6dc20','0-00018bcfe56833376e6806bd920c3090f0',0);
INSERT INTO "rpcfw_instances" VALUES('database','018bcfe56838a9c7435aef2fb9f7c6eb',0);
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
INSERT INTO "rpcfw_outbox" VALUES(1,'018bcfe568c12349cde7d3b0bd8e9323','shop',1,'shop.sold','tea',X'83A66E756D62657201A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000194,1700000000314,'ConnectionError: the broker is unavailable');
INSERT INTO "rpcfw_outbox" VALUES(2,'018bcfe568c34399b09bfa718fad762e','shop',1,'shop.sold','tea',X'83A66E756D62657202A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000195,0,'');
INSERT INTO "rpcfw_outbox" VALUES(3,'018bcfe568c46f866eb4df42f3561c08','shop',1,'shop.sold','tea',X'83A66E756D62657203A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000196,0,'');
INSERT INTO "rpcfw_outbox" VALUES(4,'018bcfe568c59d2c8dc9ce0a841d69b7','shop',1,'shop.sold','018bcfe568c59d2c8dc9ce0a841d69b7',X'83A66E756D62657204A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000197,1700000000314,'ConnectionError: the broker is unavailable');
CREATE TABLE rpcfw_outbox_keys (
	id VARCHAR(200) NOT NULL, 
	delete_at BIGINT, 
	PRIMARY KEY (id)
);
INSERT INTO "rpcfw_outbox_keys" VALUES('tea',1700003600196);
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
INSERT INTO "rpcfw_steps" VALUES('1c5d01b34b5decb97dbcbaa88988a81bf2fcd2bf3a4aa458b020b2d469af2b9b-1c4c37475d30fa4db761cdb4ea5774ca9afb196308ec36330554ba94fdcaa351',1,'1c5d01b34b5decb97dbcbaa88988a81bf2fcd2bf3a4aa458b020b2d469af2b9b','type',1700000000045,NULL,X'31373030303030303030303530',X'9193A3646179A66E756D626572A57072696365',4611686018427387904);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5684a87b84863fa1cbb71f6ff',1,'finished','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000084);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568591e1b3b9ceb782760dfdc',1,'finished','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363835393165316233623963656237383237363064666463',NULL,8322560000092);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56861a43a5dd06160803eab1e',1,'finished','completed',0,X'81A47365617407',NULL,NULL,8007200000111);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56865891548c691cc8bb1635f',1,'finished','completed',0,X'81A761646472657373A4426F6E6E',NULL,NULL,8007200000126);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5689a7a740dca4713b2afadcb',1,'committed','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000156);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5689e89d472152193f7ee696c',1,'committed','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363839653839643437323135323139336637656536393663',NULL,8322560000160);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568a21acec5aa350dde10533f',1,'committed','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568a6aec01ff337ff23fc9c3a',1,'committed','done',0,X'81A761646472657373A4426F6E6E',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568ab469c566b422f3b085575',1,'aborted','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000177);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568b5668ee12303f2550f2636',1,'aborted','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363862353636386565313233303366323535306632363336',NULL,8322560000183);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568b98e28346ceb1aa442556a',1,'aborted','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568bc4b9047b6df0f1e4f0089',1,'aborted','undone',0,X'81A761646472657373A4426F6E6E',NULL,NULL,8007200000193);
INSERT INTO "rpcfw_steps" VALUES('6e784ef200804cb0df40bfe800bb675fda0ab754307c375280c27391f473745b',1,'018bcfe568c12349cde7d3b0bd8e9323','done',0,X'CEB97C1DA0A2616ABE33B7C6F4E740E8D5BD3ED7DFCFDEEA3A9B57E9E9604274',NULL,NULL,8322560000204);
INSERT INTO "rpcfw_steps" VALUES('582fac18d687b27c6a6b0ce4c1afd183f41a0ff7dd950ac674fd8244bcf88590',1,'018bcfe568c59d2c8dc9ce0a841d69b7','done',0,X'FD6D4350C696ACB1028C61842584CE414CFB157CD51D6BD78A96D3E14B79D7D0',NULL,NULL,8322560000205);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568c12349cde7d3b0bd8e9323',1,'018bcfe568c12349cde7d3b0bd8e9323','message',0,NULL,NULL,X'82A57472616365A0A964656C69766572656481D92C72706366772E5F70726F746F636F6C732E63616C6C732E737475622E73686F702E53746F636B2E636F756E7491B073686F702E53746F636B2F636F756E74',NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568c59d2c8dc9ce0a841d69b7',1,'018bcfe568c59d2c8dc9ce0a841d69b7','message',0,NULL,NULL,X'82A57472616365A0A964656C69766572656481D92C72706366772E5F70726F746F636F6C732E63616C6C732E737475622E73686F702E53746F636B2E636F756E7491B073686F702E53746F636B2F636F756E74',NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568dfd8f09a8e5a4bbb661f4a',1,'open','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000225);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568e3ebb3b704e46129e72670',1,'open','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363865336562623362373034653436313239653732363730',NULL,8322560000228);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568e76483833690b2eb4e762e',1,'open','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568ea3998657b1bbf69dac4f2',1,'open','done',0,X'81A761646472657373A4426F6E6E',NULL,NULL,NULL);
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
INSERT INTO "rpcfw_transactions" VALUES('finished','shop',1,'0-00018bcfe56833376e6806bd920c3090f0','{"gid":"finished","timeout_s":3600,"action":"complete","outcome":"committed","branches":[{"name":"018bcfe5684a87b84863fa1cbb71f6ff","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56838a9c7435aef2fb9f7c6eb.705075c9","tcp://127.0.0.1:24670","",""]},{"name":"018bcfe568591e1b3b9ceb782760dfdc","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56838a9c7435aef2fb9f7c6eb.705075c9","tcp://127.0.0.1:24670","",""]},{"name":"018bcfe56861a43a5dd06160803eab1e","method":"shop.Stock/hold","is_pending":false,"trouble":"","note":"reservation","rows":["018bcfe56838a9c7435aef2fb9f7c6eb.705075c9","tcp://127.0.0.1:24670","",""]},{"name":"018bcfe56865891548c691cc8bb1635f","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe56838a9c7435aef2fb9f7c6eb.705075c9","tcp://127.0.0.1:24670","",""]}],"owner":"018bcfe568479ee8dfc0a521f628711b","attempt":1,"abort_reason":null}','',1700000000071,NULL,8007200000129);
INSERT INTO "rpcfw_transactions" VALUES('committed','shop',1,'0-00018bcfe56833376e6806bd920c3090f0','{"gid":"committed","timeout_s":3600,"action":"complete","outcome":"committed","branches":[{"name":"018bcfe5689a7a740dca4713b2afadcb","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56838a9c7435aef2fb9f7c6eb.705075c9","tcp://127.0.0.1:24670","",""]},{"name":"018bcfe5689e89d472152193f7ee696c","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56838a9c7435aef2fb9f7c6eb.705075c9","tcp://127.0.0.1:24670","",""]},{"name":"018bcfe568a21acec5aa350dde10533f","method":"shop.Stock/hold","is_pending":true,"trouble":"","note":"reservation","rows":["018bcfe56838a9c7435aef2fb9f7c6eb.705075c9","tcp://127.0.0.1:24670","",""]},{"name":"018bcfe568a6aec01ff337ff23fc9c3a","method":"shop.Stock/ship","is_pending":true,"trouble":"","note":"after_commit","rows":["018bcfe56838a9c7435aef2fb9f7c6eb.705075c9","tcp://127.0.0.1:24670","",""]}],"owner":"018bcfe568984da08a8b779f90078980","attempt":1,"abort_reason":null}','shop.Stock/hold: RpcError: UNAVAILABLE: the warehouse is closed',1700000000152,NULL,NULL);
INSERT INTO "rpcfw_transactions" VALUES('aborted','shop',1,'0-00018bcfe56833376e6806bd920c3090f0','{"gid":"aborted","timeout_s":3600,"action":"undo","outcome":"aborted","branches":[{"name":"018bcfe568ab469c566b422f3b085575","method":"shop.Stock/take","is_pending":true,"trouble":"","note":"step","rows":["018bcfe56838a9c7435aef2fb9f7c6eb.705075c9","tcp://127.0.0.1:24670","","returned"]},{"name":"018bcfe568b5668ee12303f2550f2636","method":"shop.Stock/charge","is_pending":true,"trouble":"","note":"step","rows":["018bcfe56838a9c7435aef2fb9f7c6eb.705075c9","tcp://127.0.0.1:24670","","returned"]},{"name":"018bcfe568b98e28346ceb1aa442556a","method":"shop.Stock/hold","is_pending":true,"trouble":"","note":"reservation","rows":["018bcfe56838a9c7435aef2fb9f7c6eb.705075c9","tcp://127.0.0.1:24670","","returned"]},{"name":"018bcfe568bc4b9047b6df0f1e4f0089","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe56838a9c7435aef2fb9f7c6eb.705075c9","tcp://127.0.0.1:24670","","returned"]}],"owner":"018bcfe568aaed57fe44f8d08204b063","attempt":1,"abort_reason":{"step":"","code":"UNKNOWN","message":"LookupError; see the server''s log for details"}}','shop.Stock/hold: RpcError: UNAVAILABLE: the warehouse is closed',1700000000170,NULL,NULL);
INSERT INTO "rpcfw_transactions" VALUES('open','shop',1,'0-00018bcfe56833376e6806bd920c3090f0','{"gid":"open","timeout_s":3600,"action":"","outcome":"open","branches":[{"name":"018bcfe568dfd8f09a8e5a4bbb661f4a","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56838a9c7435aef2fb9f7c6eb.705075c9","tcp://127.0.0.1:24670","",""]},{"name":"018bcfe568e3ebb3b704e46129e72670","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56838a9c7435aef2fb9f7c6eb.705075c9","tcp://127.0.0.1:24670","",""]},{"name":"018bcfe568e76483833690b2eb4e762e","method":"shop.Stock/hold","is_pending":false,"trouble":"","note":"reservation","rows":["018bcfe56838a9c7435aef2fb9f7c6eb.705075c9","tcp://127.0.0.1:24670","",""]},{"name":"018bcfe568ea3998657b1bbf69dac4f2","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe56838a9c7435aef2fb9f7c6eb.705075c9","tcp://127.0.0.1:24670","",""]}],"owner":"018bcfe568dd33456c5fa8ba67dcf4a6","attempt":1,"abort_reason":null}','',1700000000221,NULL,NULL);
CREATE INDEX ix_rpcfw_transactions_delete_at ON rpcfw_transactions (delete_at);
CREATE INDEX ix_rpcfw_steps_delete_at ON rpcfw_steps (delete_at);
CREATE INDEX ix_rpcfw_outbox_message_key ON rpcfw_outbox (message_key, due_at);
CREATE INDEX ix_rpcfw_outbox_keys_delete_at ON rpcfw_outbox_keys (delete_at);
COMMIT;
