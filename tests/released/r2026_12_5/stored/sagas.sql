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
INSERT INTO "rpcfw_instances" VALUES('0-00018bcfe5687869c95b44b2db55cae9d2','shop',1700000010518);
INSERT INTO "rpcfw_instances" VALUES('relay-8d9001d32c6a703d95921a77115050f33dd823d3f1730bd35215dcbecad6dc20','0-00018bcfe5687869c95b44b2db55cae9d2',0);
INSERT INTO "rpcfw_instances" VALUES('database','018bcfe56888e06d84b6420895afe569',0);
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
INSERT INTO "rpcfw_outbox" VALUES(1,'018bcfe569af8b75d91b37b257ed93f8','shop',1,'shop.sold','tea',X'83A66E756D62657201A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000435,1700000000568,'ConnectionError: the broker is unavailable');
INSERT INTO "rpcfw_outbox" VALUES(2,'018bcfe569b596982c89ef1e6681a7c4','shop',1,'shop.sold','tea',X'83A66E756D62657202A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000437,0,'');
INSERT INTO "rpcfw_outbox" VALUES(3,'018bcfe569b7c425377b7a872efc94a9','shop',1,'shop.sold','tea',X'83A66E756D62657203A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000439,0,'');
INSERT INTO "rpcfw_outbox" VALUES(4,'018bcfe569b8bb73d54d1f71a3f09fdb','shop',1,'shop.sold','018bcfe569b8bb73d54d1f71a3f09fdb',X'83A66E756D62657204A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000440,1700000000568,'ConnectionError: the broker is unavailable');
CREATE TABLE rpcfw_outbox_keys (
	id VARCHAR(200) NOT NULL, 
	delete_at BIGINT, 
	PRIMARY KEY (id)
);
INSERT INTO "rpcfw_outbox_keys" VALUES('tea',1700003600439);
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
INSERT INTO "rpcfw_steps" VALUES('1c5d01b34b5decb97dbcbaa88988a81bf2fcd2bf3a4aa458b020b2d469af2b9b-1c4c37475d30fa4db761cdb4ea5774ca9afb196308ec36330554ba94fdcaa351',1,'1c5d01b34b5decb97dbcbaa88988a81bf2fcd2bf3a4aa458b020b2d469af2b9b','type',1700000000108,NULL,X'31373030303030303030313136',X'9193A3646179A66E756D626572A57072696365',4611686018427387904);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568c35cd51e7fba54c6029734',1,'finished','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000226);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568f36574caa7c415c938ccef',1,'finished','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363866333635373463616137633431356339333863636566',NULL,8322560000251);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5690a0cc0e00f34d365a65e10',1,'finished','completed',0,X'81A47365617407',NULL,NULL,8007200000287);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5691323fe69f5151de6797ef3',1,'finished','completed',0,X'81A761646472657373A4426F6E6E',NULL,NULL,8007200000305);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5695086ec2c2e42df15dba185',1,'committed','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000342);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5695bf75d519bee5a0377ff9e',1,'committed','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363935626637356435313962656535613033373766663965',NULL,8322560000350);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56962b0bc6d8fcb519026a50e',1,'committed','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56968fa7430e5e766bb97198d',1,'committed','done',0,X'81A761646472657373A4426F6E6E',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe569736d88726cf1f1dab7c45a',1,'aborted','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000385);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56987710f50eab7e8f49b820e',1,'aborted','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363938373731306635306561623765386634396238323065',NULL,8322560000395);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56990f627a5c61660a4221762',1,'aborted','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe569980ef88839a6a6de82d78b',1,'aborted','undone',0,X'81A761646472657373A4426F6E6E',NULL,NULL,8007200000428);
INSERT INTO "rpcfw_steps" VALUES('5a0ab9f2ab523dca170994841f42d2b7c16b48103ea0bd0a0f621acf828a98a7',1,'018bcfe569af8b75d91b37b257ed93f8','done',0,X'CEB97C1DA0A2616ABE33B7C6F4E740E8D5BD3ED7DFCFDEEA3A9B57E9E9604274',NULL,NULL,8322560000451);
INSERT INTO "rpcfw_steps" VALUES('3999a247841500bae6aa4a7935487e7187522e0fe3daa3b513b64b7c83f8ff31',1,'018bcfe569b8bb73d54d1f71a3f09fdb','done',0,X'FD6D4350C696ACB1028C61842584CE414CFB157CD51D6BD78A96D3E14B79D7D0',NULL,NULL,8322560000452);
INSERT INTO "rpcfw_steps" VALUES('018bcfe569af8b75d91b37b257ed93f8',1,'018bcfe569af8b75d91b37b257ed93f8','message',0,NULL,NULL,X'82A57472616365A0A964656C69766572656481D92C72706366772E5F70726F746F636F6C732E63616C6C732E737475622E73686F702E53746F636B2E636F756E7491B073686F702E53746F636B2F636F756E74',NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe569b8bb73d54d1f71a3f09fdb',1,'018bcfe569b8bb73d54d1f71a3f09fdb','message',0,NULL,NULL,X'82A57472616365A0A964656C69766572656481D92C72706366772E5F70726F746F636F6C732E63616C6C732E737475622E73686F702E53746F636B2E636F756E7491B073686F702E53746F636B2F636F756E74',NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe569e91bf254cb55ab4f8a758e',1,'open','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000493);
INSERT INTO "rpcfw_steps" VALUES('018bcfe569f083cceac49bd4387bec2f',1,'open','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363966303833636365616334396264343338376265633266',NULL,8322560000499);
INSERT INTO "rpcfw_steps" VALUES('018bcfe569f8c18b406cc9e167b2d7d5',1,'open','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe569ff845645652509c9bb1537',1,'open','done',0,X'81A761646472657373A4426F6E6E',NULL,NULL,NULL);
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
INSERT INTO "rpcfw_transactions" VALUES('finished','shop',1,'0-00018bcfe5687869c95b44b2db55cae9d2','{"gid":"finished","timeout_s":3600,"action":"complete","outcome":"committed","branches":[{"name":"018bcfe568c35cd51e7fba54c6029734","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56888e06d84b6420895afe569.a91da85a","tcp://127.0.0.1:25373","",""]},{"name":"018bcfe568f36574caa7c415c938ccef","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56888e06d84b6420895afe569.a91da85a","tcp://127.0.0.1:25373","",""]},{"name":"018bcfe5690a0cc0e00f34d365a65e10","method":"shop.Stock/hold","is_pending":false,"trouble":"","note":"reservation","rows":["018bcfe56888e06d84b6420895afe569.a91da85a","tcp://127.0.0.1:25373","",""]},{"name":"018bcfe5691323fe69f5151de6797ef3","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe56888e06d84b6420895afe569.a91da85a","tcp://127.0.0.1:25373","",""]}],"owner":"018bcfe568b91de8e6ac86a2abb5bbd6","attempt":1}','',1700000000185,NULL,8007200000313);
INSERT INTO "rpcfw_transactions" VALUES('committed','shop',1,'0-00018bcfe5687869c95b44b2db55cae9d2','{"gid":"committed","timeout_s":3600,"action":"complete","outcome":"committed","branches":[{"name":"018bcfe5695086ec2c2e42df15dba185","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56888e06d84b6420895afe569.a91da85a","tcp://127.0.0.1:25373","",""]},{"name":"018bcfe5695bf75d519bee5a0377ff9e","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56888e06d84b6420895afe569.a91da85a","tcp://127.0.0.1:25373","",""]},{"name":"018bcfe56962b0bc6d8fcb519026a50e","method":"shop.Stock/hold","is_pending":true,"trouble":"","note":"reservation","rows":["018bcfe56888e06d84b6420895afe569.a91da85a","tcp://127.0.0.1:25373","",""]},{"name":"018bcfe56968fa7430e5e766bb97198d","method":"shop.Stock/ship","is_pending":true,"trouble":"","note":"after_commit","rows":["018bcfe56888e06d84b6420895afe569.a91da85a","tcp://127.0.0.1:25373","",""]}],"owner":"018bcfe5694b38390febf56eb2432882","attempt":1}','shop.Stock/hold: RpcError: UNAVAILABLE: the warehouse is closed',1700000000332,NULL,NULL);
INSERT INTO "rpcfw_transactions" VALUES('aborted','shop',1,'0-00018bcfe5687869c95b44b2db55cae9d2','{"gid":"aborted","timeout_s":3600,"action":"undo","outcome":"aborted","branches":[{"name":"018bcfe569736d88726cf1f1dab7c45a","method":"shop.Stock/take","is_pending":true,"trouble":"","note":"step","rows":["018bcfe56888e06d84b6420895afe569.a91da85a","tcp://127.0.0.1:25373","","returned"]},{"name":"018bcfe56987710f50eab7e8f49b820e","method":"shop.Stock/charge","is_pending":true,"trouble":"","note":"step","rows":["018bcfe56888e06d84b6420895afe569.a91da85a","tcp://127.0.0.1:25373","","returned"]},{"name":"018bcfe56990f627a5c61660a4221762","method":"shop.Stock/hold","is_pending":true,"trouble":"","note":"reservation","rows":["018bcfe56888e06d84b6420895afe569.a91da85a","tcp://127.0.0.1:25373","","returned"]},{"name":"018bcfe569980ef88839a6a6de82d78b","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe56888e06d84b6420895afe569.a91da85a","tcp://127.0.0.1:25373","","returned"]}],"owner":"018bcfe5697032adbd49ce0c3cc090d0","attempt":1}','shop.Stock/hold: RpcError: UNAVAILABLE: the warehouse is closed',1700000000368,NULL,NULL);
INSERT INTO "rpcfw_transactions" VALUES('open','shop',1,'0-00018bcfe5687869c95b44b2db55cae9d2','{"gid":"open","timeout_s":3600,"action":"","outcome":"open","branches":[{"name":"018bcfe569e91bf254cb55ab4f8a758e","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56888e06d84b6420895afe569.a91da85a","tcp://127.0.0.1:25373","",""]},{"name":"018bcfe569f083cceac49bd4387bec2f","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56888e06d84b6420895afe569.a91da85a","tcp://127.0.0.1:25373","",""]},{"name":"018bcfe569f8c18b406cc9e167b2d7d5","method":"shop.Stock/hold","is_pending":false,"trouble":"","note":"reservation","rows":["018bcfe56888e06d84b6420895afe569.a91da85a","tcp://127.0.0.1:25373","",""]},{"name":"018bcfe569ff845645652509c9bb1537","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe56888e06d84b6420895afe569.a91da85a","tcp://127.0.0.1:25373","",""]}],"owner":"018bcfe569e6b3399ede6436e9845100","attempt":1}','',1700000000486,NULL,NULL);
CREATE INDEX ix_rpcfw_transactions_delete_at ON rpcfw_transactions (delete_at);
CREATE INDEX ix_rpcfw_steps_delete_at ON rpcfw_steps (delete_at);
CREATE INDEX ix_rpcfw_outbox_message_key ON rpcfw_outbox (message_key, due_at);
CREATE INDEX ix_rpcfw_outbox_keys_delete_at ON rpcfw_outbox_keys (delete_at);
COMMIT;
