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
INSERT INTO "rpcfw_instances" VALUES('0-00018bcfe568b5971fa6f4d406ae87d716','shop',1700000010850);
INSERT INTO "rpcfw_instances" VALUES('relay-8d9001d32c6a703d95921a77115050f33dd823d3f1730bd35215dcbecad6dc20','0-00018bcfe568b5971fa6f4d406ae87d716',0);
INSERT INTO "rpcfw_instances" VALUES('database','018bcfe568beedee1065ef96b9f90913',0);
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
INSERT INTO "rpcfw_outbox" VALUES(1,'018bcfe56a6ada43125744804057147a','shop',1,'shop.sold','tea',X'83A66E756D62657201A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000620,1700000000950,'ConnectionError: the broker is unavailable');
INSERT INTO "rpcfw_outbox" VALUES(2,'018bcfe56a76c69a267367cf30249a0b','shop',1,'shop.sold','tea',X'83A66E756D62657202A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000630,0,'');
INSERT INTO "rpcfw_outbox" VALUES(3,'018bcfe56a7abf62063d2f60afbcb6cd','shop',1,'shop.sold','tea',X'83A66E756D62657203A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000634,0,'');
INSERT INTO "rpcfw_outbox" VALUES(4,'018bcfe56a7d516613cd15a6f377fa43','shop',1,'shop.sold','018bcfe56a7d516613cd15a6f377fa43',X'83A66E756D62657204A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000637,1700000000950,'ConnectionError: the broker is unavailable');
CREATE TABLE rpcfw_outbox_keys (
	id VARCHAR(200) NOT NULL, 
	delete_at BIGINT, 
	PRIMARY KEY (id)
);
INSERT INTO "rpcfw_outbox_keys" VALUES('tea',1700003600634);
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
INSERT INTO "rpcfw_steps" VALUES('1c5d01b34b5decb97dbcbaa88988a81bf2fcd2bf3a4aa458b020b2d469af2b9b-1c4c37475d30fa4db761cdb4ea5774ca9afb196308ec36330554ba94fdcaa351',1,'1c5d01b34b5decb97dbcbaa88988a81bf2fcd2bf3a4aa458b020b2d469af2b9b','type',1700000000148,NULL,X'31373030303030303030313734',X'9193A3646179A66E756D626572A57072696365',4611686018427387904);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5690b0bca65d54c134e183c4b',1,'finished','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000289);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5692876c6d12b31ecec0114cc',1,'finished','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363932383736633664313262333165636563303131346363',NULL,8322560000302);
INSERT INTO "rpcfw_steps" VALUES('018bcfe569428cdc172e189cc9ede8ae',1,'finished','completed',0,X'81A47365617407',NULL,NULL,8007200000354);
INSERT INTO "rpcfw_steps" VALUES('018bcfe569598e85d19dcf1b1e14df1b',1,'finished','completed',0,X'81A761646472657373A4426F6E6E',NULL,NULL,8007200000374);
INSERT INTO "rpcfw_steps" VALUES('018bcfe569966d0e4cd77ff59942dd18',1,'committed','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000410);
INSERT INTO "rpcfw_steps" VALUES('018bcfe569a22feabee4057402103022',1,'committed','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363961323266656162656534303537343032313033303232',NULL,8322560000426);
INSERT INTO "rpcfw_steps" VALUES('018bcfe569b24f45268cb6c944c769b6',1,'committed','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe569c2e335ecf6cefc23d728aa',1,'committed','done',0,X'81A761646472657373A4426F6E6E',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe569da2ad3958bf44abd221327',1,'aborted','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000518);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56a1ad69e80969b45707dd0ef',1,'aborted','done',0,X'81A563656E7473CD0145',X'D9203031386263666535366131616436396538303936396234353730376464306566',NULL,8322560000546);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56a323a9093a9ffacd433df53',1,'aborted','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56a42e343d02059cfaaba53f4',1,'aborted','undone',0,X'81A761646472657373A4426F6E6E',NULL,NULL,8007200000604);
INSERT INTO "rpcfw_steps" VALUES('960e401d33c13589c670ca776ddc4ff1bf03a667ca63c22211b137ea025308f0',1,'018bcfe56a6ada43125744804057147a','done',0,X'CEB97C1DA0A2616ABE33B7C6F4E740E8D5BD3ED7DFCFDEEA3A9B57E9E9604274',NULL,NULL,8322560000664);
INSERT INTO "rpcfw_steps" VALUES('db3b704aa4b70ff6454f078960af23501d6f58c3acfb21e05e8de019c66faeca',1,'018bcfe56a7d516613cd15a6f377fa43','done',0,X'FD6D4350C696ACB1028C61842584CE414CFB157CD51D6BD78A96D3E14B79D7D0',NULL,NULL,8322560000665);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56a6ada43125744804057147a',1,'018bcfe56a6ada43125744804057147a','message',0,NULL,NULL,X'82A57472616365A0A964656C69766572656481D92C72706366772E5F70726F746F636F6C732E63616C6C732E737475622E73686F702E53746F636B2E636F756E7491B073686F702E53746F636B2F636F756E74',NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56a7d516613cd15a6f377fa43',1,'018bcfe56a7d516613cd15a6f377fa43','message',0,NULL,NULL,X'82A57472616365A0A964656C69766572656481D92C72706366772E5F70726F746F636F6C732E63616C6C732E737475622E73686F702E53746F636B2E636F756E7491B073686F702E53746F636B2F636F756E74',NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56aee9fbb343f3bcc71ae52da',1,'open','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000759);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56b020d864d79b4ec57b8df5c',1,'open','done',0,X'81A563656E7473CD0145',X'D9203031386263666535366230323064383634643739623465633537623864663563',NULL,8322560000782);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56b2ef042043239e8ed1df2f4',1,'open','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56b4a28491e163109ee884549',1,'open','done',0,X'81A761646472657373A4426F6E6E',NULL,NULL,NULL);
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
INSERT INTO "rpcfw_transactions" VALUES('finished','shop',1,'0-00018bcfe568b5971fa6f4d406ae87d716','{"gid":"finished","timeout_s":3600,"action":"complete","outcome":"committed","branches":[{"name":"018bcfe5690b0bca65d54c134e183c4b","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe568beedee1065ef96b9f90913.632a49c8","tcp://127.0.0.1:28742","",""]},{"name":"018bcfe5692876c6d12b31ecec0114cc","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe568beedee1065ef96b9f90913.632a49c8","tcp://127.0.0.1:28742","",""]},{"name":"018bcfe569428cdc172e189cc9ede8ae","method":"shop.Stock/hold","is_pending":false,"trouble":"","note":"reservation","rows":["018bcfe568beedee1065ef96b9f90913.632a49c8","tcp://127.0.0.1:28742","",""]},{"name":"018bcfe569598e85d19dcf1b1e14df1b","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe568beedee1065ef96b9f90913.632a49c8","tcp://127.0.0.1:28742","",""]}],"owner":"018bcfe568fd36373f02efb12643653d","attempt":1,"abort_reason":null}','',1700000000254,NULL,8007200000382);
INSERT INTO "rpcfw_transactions" VALUES('committed','shop',1,'0-00018bcfe568b5971fa6f4d406ae87d716','{"gid":"committed","timeout_s":3600,"action":"complete","outcome":"committed","branches":[{"name":"018bcfe569966d0e4cd77ff59942dd18","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe568beedee1065ef96b9f90913.632a49c8","tcp://127.0.0.1:28742","",""]},{"name":"018bcfe569a22feabee4057402103022","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe568beedee1065ef96b9f90913.632a49c8","tcp://127.0.0.1:28742","",""]},{"name":"018bcfe569b24f45268cb6c944c769b6","method":"shop.Stock/hold","is_pending":true,"trouble":"","note":"reservation","rows":["018bcfe568beedee1065ef96b9f90913.632a49c8","tcp://127.0.0.1:28742","",""]},{"name":"018bcfe569c2e335ecf6cefc23d728aa","method":"shop.Stock/ship","is_pending":true,"trouble":"","note":"after_commit","rows":["018bcfe568beedee1065ef96b9f90913.632a49c8","tcp://127.0.0.1:28742","",""]}],"owner":"018bcfe5698eb5e3cae648536de5b2f2","attempt":1,"abort_reason":null}','shop.Stock/hold: RpcError: UNAVAILABLE: the warehouse is closed',1700000000398,NULL,NULL);
INSERT INTO "rpcfw_transactions" VALUES('aborted','shop',1,'0-00018bcfe568b5971fa6f4d406ae87d716','{"gid":"aborted","timeout_s":3600,"action":"undo","outcome":"aborted","branches":[{"name":"018bcfe569da2ad3958bf44abd221327","method":"shop.Stock/take","is_pending":true,"trouble":"","note":"step","rows":["018bcfe568beedee1065ef96b9f90913.632a49c8","tcp://127.0.0.1:28742","","returned"]},{"name":"018bcfe56a1ad69e80969b45707dd0ef","method":"shop.Stock/charge","is_pending":true,"trouble":"","note":"step","rows":["018bcfe568beedee1065ef96b9f90913.632a49c8","tcp://127.0.0.1:28742","","returned"]},{"name":"018bcfe56a323a9093a9ffacd433df53","method":"shop.Stock/hold","is_pending":true,"trouble":"","note":"reservation","rows":["018bcfe568beedee1065ef96b9f90913.632a49c8","tcp://127.0.0.1:28742","","returned"]},{"name":"018bcfe56a42e343d02059cfaaba53f4","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe568beedee1065ef96b9f90913.632a49c8","tcp://127.0.0.1:28742","","returned"]}],"owner":"018bcfe569d26226770bbd94d5875cd0","attempt":1,"abort_reason":{"step":"","code":"UNKNOWN","message":"LookupError; see the server''s log for details"}}','shop.Stock/hold: RpcError: UNAVAILABLE: the warehouse is closed',1700000000466,NULL,NULL);
INSERT INTO "rpcfw_transactions" VALUES('open','shop',1,'0-00018bcfe568b5971fa6f4d406ae87d716','{"gid":"open","timeout_s":3600,"action":"","outcome":"open","branches":[{"name":"018bcfe56aee9fbb343f3bcc71ae52da","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe568beedee1065ef96b9f90913.632a49c8","tcp://127.0.0.1:28742","",""]},{"name":"018bcfe56b020d864d79b4ec57b8df5c","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe568beedee1065ef96b9f90913.632a49c8","tcp://127.0.0.1:28742","",""]},{"name":"018bcfe56b2ef042043239e8ed1df2f4","method":"shop.Stock/hold","is_pending":false,"trouble":"","note":"reservation","rows":["018bcfe568beedee1065ef96b9f90913.632a49c8","tcp://127.0.0.1:28742","",""]},{"name":"018bcfe56b4a28491e163109ee884549","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe568beedee1065ef96b9f90913.632a49c8","tcp://127.0.0.1:28742","",""]}],"owner":"018bcfe56ae1bbfc460c62a15361ed41","attempt":1,"abort_reason":null}','',1700000000737,NULL,NULL);
CREATE INDEX ix_rpcfw_transactions_delete_at ON rpcfw_transactions (delete_at);
CREATE INDEX ix_rpcfw_steps_delete_at ON rpcfw_steps (delete_at);
CREATE INDEX ix_rpcfw_outbox_message_key ON rpcfw_outbox (message_key, due_at);
CREATE INDEX ix_rpcfw_outbox_keys_delete_at ON rpcfw_outbox_keys (delete_at);
COMMIT;
