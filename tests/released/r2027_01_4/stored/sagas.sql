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
INSERT INTO "rpcfw_instances" VALUES('0-00018bcfe5683b428101798f2b946a160b','shop',1700000010247);
INSERT INTO "rpcfw_instances" VALUES('relay-8d9001d32c6a703d95921a77115050f33dd823d3f1730bd35215dcbecad6dc20','0-00018bcfe5683b428101798f2b946a160b',0);
INSERT INTO "rpcfw_instances" VALUES('database','018bcfe56841b57c62df0c94ab34ecc6',0);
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
INSERT INTO "rpcfw_outbox" VALUES(1,'018bcfe568cdeafa8b7e4fa660ca64e4','shop',1,'shop.sold','tea',X'83A66E756D62657201A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000206,1700000000325,'ConnectionError: the broker is unavailable');
INSERT INTO "rpcfw_outbox" VALUES(2,'018bcfe568d0a4bcda7885d8f4b13f4c','shop',1,'shop.sold','tea',X'83A66E756D62657202A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000208,0,'');
INSERT INTO "rpcfw_outbox" VALUES(3,'018bcfe568d1bc8c1a62df149214e2b8','shop',1,'shop.sold','tea',X'83A66E756D62657203A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000209,0,'');
INSERT INTO "rpcfw_outbox" VALUES(4,'018bcfe568d1857f903390cb1541eb6d','shop',1,'shop.sold','018bcfe568d1857f903390cb1541eb6d',X'83A66E756D62657204A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000209,1700000000325,'ConnectionError: the broker is unavailable');
CREATE TABLE rpcfw_outbox_keys (
	id VARCHAR(200) NOT NULL, 
	delete_at BIGINT, 
	PRIMARY KEY (id)
);
INSERT INTO "rpcfw_outbox_keys" VALUES('tea',1700003600209);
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
INSERT INTO "rpcfw_steps" VALUES('1c5d01b34b5decb97dbcbaa88988a81bf2fcd2bf3a4aa458b020b2d469af2b9b-1c4c37475d30fa4db761cdb4ea5774ca9afb196308ec36330554ba94fdcaa351',1,'1c5d01b34b5decb97dbcbaa88988a81bf2fcd2bf3a4aa458b020b2d469af2b9b','type',1700000000055,NULL,X'31373030303030303030303538',X'9193A3646179A66E756D626572A57072696365',4611686018427387904);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568565a1a7bb9f53053f5f947',1,'finished','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000097);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568670fc67d1f1d30d1408505',1,'finished','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363836373066633637643166316433306431343038353035',NULL,8322560000105);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5686ebf8b78ad965aee2dd681',1,'finished','completed',0,X'81A47365617407',NULL,NULL,8007200000121);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568733c9cfbe3097adc2b0a13',1,'finished','completed',0,X'81A761646472657373A4426F6E6E',NULL,NULL,8007200000134);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568a19d58185ed83aad5b237c',1,'committed','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000164);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568a6d42c80e53dd8b12cc834',1,'committed','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363861366434326338306535336464386231326363383334',NULL,8322560000168);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568aa12768a3f34dbedb275ae',1,'committed','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568ae885591b9d1feb81a1763',1,'committed','done',0,X'81A761646472657373A4426F6E6E',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568b5008bb5968bf218730160',1,'aborted','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000188);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568bfad39b97dfd425425e197',1,'aborted','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363862666164333962393764666434323534323565313937',NULL,8322560000193);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568c486bfc8c4d3665c073c40',1,'aborted','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568c7b2aa9ce9e8ebe3824b29',1,'aborted','undone',0,X'81A761646472657373A4426F6E6E',NULL,NULL,8007200000204);
INSERT INTO "rpcfw_steps" VALUES('0a80ff6e4c1dd87d608b536a7e1e85e7f32ce3b98cd7fb133702cf3e2b82b4d5',1,'018bcfe568cdeafa8b7e4fa660ca64e4','done',0,X'CEB97C1DA0A2616ABE33B7C6F4E740E8D5BD3ED7DFCFDEEA3A9B57E9E9604274',NULL,NULL,8322560000216);
INSERT INTO "rpcfw_steps" VALUES('ef1161f0800a4c0226d62b17f7153056a4ae800189559dfce1db59278c4c781a',1,'018bcfe568d1857f903390cb1541eb6d','done',0,X'FD6D4350C696ACB1028C61842584CE414CFB157CD51D6BD78A96D3E14B79D7D0',NULL,NULL,8322560000217);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568cdeafa8b7e4fa660ca64e4',1,'018bcfe568cdeafa8b7e4fa660ca64e4','message',0,NULL,NULL,X'82A57472616365A0A964656C69766572656481D92C72706366772E5F70726F746F636F6C732E63616C6C732E737475622E73686F702E53746F636B2E636F756E7491B073686F702E53746F636B2F636F756E74',NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568d1857f903390cb1541eb6d',1,'018bcfe568d1857f903390cb1541eb6d','message',0,NULL,NULL,X'82A57472616365A0A964656C69766572656481D92C72706366772E5F70726F746F636F6C732E63616C6C732E737475622E73686F702E53746F636B2E636F756E7491B073686F702E53746F636B2F636F756E74',NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568eb6c1f532eb7fac3260bcc',1,'open','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000237);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568eeef2bb3e7efabd53ec77d',1,'open','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363865656566326262336537656661626435336563373764',NULL,8322560000240);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568f3fd7079d670793dd7c4b3',1,'open','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568f69d4393b253a313326acd',1,'open','done',0,X'81A761646472657373A4426F6E6E',NULL,NULL,NULL);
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
INSERT INTO "rpcfw_transactions" VALUES('finished','shop',1,'0-00018bcfe5683b428101798f2b946a160b','{"gid":"finished","timeout_s":3600,"action":"complete","outcome":"committed","branches":[{"name":"018bcfe568565a1a7bb9f53053f5f947","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56841b57c62df0c94ab34ecc6.d23726e9","tcp://127.0.0.1:31669","",""]},{"name":"018bcfe568670fc67d1f1d30d1408505","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56841b57c62df0c94ab34ecc6.d23726e9","tcp://127.0.0.1:31669","",""]},{"name":"018bcfe5686ebf8b78ad965aee2dd681","method":"shop.Stock/hold","is_pending":false,"trouble":"","note":"reservation","rows":["018bcfe56841b57c62df0c94ab34ecc6.d23726e9","tcp://127.0.0.1:31669","",""]},{"name":"018bcfe568733c9cfbe3097adc2b0a13","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe56841b57c62df0c94ab34ecc6.d23726e9","tcp://127.0.0.1:31669","",""]}],"owner":"018bcfe56853344faa42f4e4eabad54e","attempt":1,"abort_reason":null}','',1700000000083,NULL,8007200000137);
INSERT INTO "rpcfw_transactions" VALUES('committed','shop',1,'0-00018bcfe5683b428101798f2b946a160b','{"gid":"committed","timeout_s":3600,"action":"complete","outcome":"committed","branches":[{"name":"018bcfe568a19d58185ed83aad5b237c","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56841b57c62df0c94ab34ecc6.d23726e9","tcp://127.0.0.1:31669","",""]},{"name":"018bcfe568a6d42c80e53dd8b12cc834","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56841b57c62df0c94ab34ecc6.d23726e9","tcp://127.0.0.1:31669","",""]},{"name":"018bcfe568aa12768a3f34dbedb275ae","method":"shop.Stock/hold","is_pending":true,"trouble":"","note":"reservation","rows":["018bcfe56841b57c62df0c94ab34ecc6.d23726e9","tcp://127.0.0.1:31669","",""]},{"name":"018bcfe568ae885591b9d1feb81a1763","method":"shop.Stock/ship","is_pending":true,"trouble":"","note":"after_commit","rows":["018bcfe56841b57c62df0c94ab34ecc6.d23726e9","tcp://127.0.0.1:31669","",""]}],"owner":"018bcfe568a037bb65aed6138ef566b2","attempt":1,"abort_reason":null}','shop.Stock/hold: RpcError: UNAVAILABLE: the warehouse is closed',1700000000160,NULL,NULL);
INSERT INTO "rpcfw_transactions" VALUES('aborted','shop',1,'0-00018bcfe5683b428101798f2b946a160b','{"gid":"aborted","timeout_s":3600,"action":"undo","outcome":"aborted","branches":[{"name":"018bcfe568b5008bb5968bf218730160","method":"shop.Stock/take","is_pending":true,"trouble":"","note":"step","rows":["018bcfe56841b57c62df0c94ab34ecc6.d23726e9","tcp://127.0.0.1:31669","","returned"]},{"name":"018bcfe568bfad39b97dfd425425e197","method":"shop.Stock/charge","is_pending":true,"trouble":"","note":"step","rows":["018bcfe56841b57c62df0c94ab34ecc6.d23726e9","tcp://127.0.0.1:31669","","returned"]},{"name":"018bcfe568c486bfc8c4d3665c073c40","method":"shop.Stock/hold","is_pending":true,"trouble":"","note":"reservation","rows":["018bcfe56841b57c62df0c94ab34ecc6.d23726e9","tcp://127.0.0.1:31669","","returned"]},{"name":"018bcfe568c7b2aa9ce9e8ebe3824b29","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe56841b57c62df0c94ab34ecc6.d23726e9","tcp://127.0.0.1:31669","","returned"]}],"owner":"018bcfe568b42dd472fa88a178379e70","attempt":1,"abort_reason":{"step":"","code":"UNKNOWN","message":"LookupError; see the server''s log for details"}}','shop.Stock/hold: RpcError: UNAVAILABLE: the warehouse is closed',1700000000180,NULL,NULL);
INSERT INTO "rpcfw_transactions" VALUES('open','shop',1,'0-00018bcfe5683b428101798f2b946a160b','{"gid":"open","timeout_s":3600,"action":"","outcome":"open","branches":[{"name":"018bcfe568eb6c1f532eb7fac3260bcc","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56841b57c62df0c94ab34ecc6.d23726e9","tcp://127.0.0.1:31669","",""]},{"name":"018bcfe568eeef2bb3e7efabd53ec77d","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56841b57c62df0c94ab34ecc6.d23726e9","tcp://127.0.0.1:31669","",""]},{"name":"018bcfe568f3fd7079d670793dd7c4b3","method":"shop.Stock/hold","is_pending":false,"trouble":"","note":"reservation","rows":["018bcfe56841b57c62df0c94ab34ecc6.d23726e9","tcp://127.0.0.1:31669","",""]},{"name":"018bcfe568f69d4393b253a313326acd","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe56841b57c62df0c94ab34ecc6.d23726e9","tcp://127.0.0.1:31669","",""]}],"owner":"018bcfe568e8e3dddf830e6a62528adc","attempt":1,"abort_reason":null}','',1700000000232,NULL,NULL);
CREATE INDEX ix_rpcfw_transactions_delete_at ON rpcfw_transactions (delete_at);
CREATE INDEX ix_rpcfw_steps_delete_at ON rpcfw_steps (delete_at);
CREATE INDEX ix_rpcfw_outbox_message_key ON rpcfw_outbox (message_key, due_at);
CREATE INDEX ix_rpcfw_outbox_keys_delete_at ON rpcfw_outbox_keys (delete_at);
COMMIT;
