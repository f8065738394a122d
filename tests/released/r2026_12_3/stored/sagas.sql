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
INSERT INTO "rpcfw_instances" VALUES('0-018bcfe5684c60d4a78a42c82bb3b5a0','shop',1700000010302);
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
INSERT INTO "rpcfw_outbox" VALUES(1,'018bcfe568f2d8b923931f9baed67ca6','shop',1,'shop.sold','tea',X'83A66E756D62657201A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000243,1700000000367,'ConnectionError: the broker is unavailable');
INSERT INTO "rpcfw_outbox" VALUES(2,'018bcfe568f4bb1f9cc5660ff457d08b','shop',1,'shop.sold','tea',X'83A66E756D62657202A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000244,0,'');
INSERT INTO "rpcfw_outbox" VALUES(3,'018bcfe568f5a4c7e923085a05c7368b','shop',1,'shop.sold','tea',X'83A66E756D62657203A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000245,0,'');
INSERT INTO "rpcfw_outbox" VALUES(4,'018bcfe568f647f3e1568a28b1f7ae87','shop',1,'shop.sold','018bcfe568f647f3e1568a28b1f7ae87',X'83A66E756D62657204A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000246,1700000000372,'ConnectionError: the broker is unavailable');
CREATE TABLE rpcfw_outbox_keys (
	id VARCHAR(200) NOT NULL, 
	delete_at BIGINT, 
	PRIMARY KEY (id)
);
INSERT INTO "rpcfw_outbox_keys" VALUES('tea',1700003600245);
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
INSERT INTO "rpcfw_steps" VALUES('018bcfe5685edea4b4b2acd4789d2729',1,'finished','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000106);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56871f6b9883d447230430519',1,'finished','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363837316636623938383364343437323330343330353139',NULL,8322560000115);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5687654c3e3ef7443c4541ed3',1,'finished','completed',0,X'81A47365617407',NULL,NULL,8007200000129);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5687b6b71d5f06fe7b9da4920',1,'finished','completed',0,X'81A761646472657373A4426F6E6E',NULL,NULL,8007200000138);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568ad19e4ae6dee14222c6e71',1,'committed','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000176);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568b40830d2e272f7ae6783ac',1,'committed','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363862343038333064326532373266376165363738336163',NULL,8322560000183);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568bc5372f1c59d1a540a8fc1',1,'committed','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568c2b19729bbe4f5991cd9cd',1,'committed','done',0,X'81A761646472657373A4426F6E6E',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568ce00c3d3c6598e9b471527',1,'aborted','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000217);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568df1cf57e0e509856509af1',1,'aborted','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363864663163663537653065353039383536353039616631',NULL,8322560000226);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568e69aeeb10e0416a71024ec',1,'aborted','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe568eb497656150cd3b24daf48',1,'aborted','undone',0,X'81A761646472657373A4426F6E6E',NULL,NULL,8007200000241);
INSERT INTO "rpcfw_steps" VALUES('d4a5be6cb94bb63b0d1b77058376ca74b8708a73b807909407ae85d595229e4e',1,'018bcfe568f2d8b923931f9baed67ca6','done',0,X'CEB97C1DA0A2616ABE33B7C6F4E740E8D5BD3ED7DFCFDEEA3A9B57E9E9604274',NULL,NULL,8322560000258);
INSERT INTO "rpcfw_steps" VALUES('7a12fecd81cec6b7c39ed6ef316349b20093936ac77bbecb61d6fbe68285b476',1,'018bcfe568f647f3e1568a28b1f7ae87','done',0,X'FD6D4350C696ACB1028C61842584CE414CFB157CD51D6BD78A96D3E14B79D7D0',NULL,NULL,8322560000258);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5691f4fb421496043e42ca917',1,'open','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000290);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56924dadc7725d7806daf1894',1,'open','done',0,X'81A563656E7473CD0145',X'D9203031386263666535363932346461646337373235643738303664616631383934',NULL,8322560000294);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5692949f50c94e53f450ae0a3',1,'open','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5692ed344858fe790334e3521',1,'open','done',0,X'81A761646472657373A4426F6E6E',NULL,NULL,NULL);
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
INSERT INTO "rpcfw_transactions" VALUES('finished','shop',1,'0-018bcfe5684c60d4a78a42c82bb3b5a0','{"gid":"finished","timeout_s":3600,"action":"complete","outcome":"committed","branches":[{"name":"018bcfe5685edea4b4b2acd4789d2729","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":[]},{"name":"018bcfe56871f6b9883d447230430519","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":[]},{"name":"018bcfe5687654c3e3ef7443c4541ed3","method":"shop.Stock/hold","is_pending":false,"trouble":"","note":"reservation","rows":[]},{"name":"018bcfe5687b6b71d5f06fe7b9da4920","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":[]}],"owner":"018bcfe568575299846276fefeb64877"}','',1700000000087,NULL,8007200000144);
INSERT INTO "rpcfw_transactions" VALUES('committed','shop',1,'0-018bcfe5684c60d4a78a42c82bb3b5a0','{"gid":"committed","timeout_s":3600,"action":"complete","outcome":"committed","branches":[{"name":"018bcfe568ad19e4ae6dee14222c6e71","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":[]},{"name":"018bcfe568b40830d2e272f7ae6783ac","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":[]},{"name":"018bcfe568bc5372f1c59d1a540a8fc1","method":"shop.Stock/hold","is_pending":true,"trouble":"","note":"reservation","rows":[]},{"name":"018bcfe568c2b19729bbe4f5991cd9cd","method":"shop.Stock/ship","is_pending":true,"trouble":"","note":"after_commit","rows":[]}],"owner":"018bcfe568aa49f9e5f2a1b9555634b5"}','shop.Stock/hold: RpcError: UNAVAILABLE: the warehouse is closed',1700000000170,NULL,NULL);
INSERT INTO "rpcfw_transactions" VALUES('aborted','shop',1,'0-018bcfe5684c60d4a78a42c82bb3b5a0','{"gid":"aborted","timeout_s":3600,"action":"undo","outcome":"aborted","branches":[{"name":"018bcfe568ce00c3d3c6598e9b471527","method":"shop.Stock/take","is_pending":true,"trouble":"","note":"step","rows":[]},{"name":"018bcfe568df1cf57e0e509856509af1","method":"shop.Stock/charge","is_pending":true,"trouble":"","note":"step","rows":[]},{"name":"018bcfe568e69aeeb10e0416a71024ec","method":"shop.Stock/hold","is_pending":true,"trouble":"","note":"reservation","rows":[]},{"name":"018bcfe568eb497656150cd3b24daf48","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":[]}],"owner":"018bcfe568ccd064dc237fb22a33ce56"}','shop.Stock/hold: RpcError: UNAVAILABLE: the warehouse is closed',1700000000204,NULL,NULL);
INSERT INTO "rpcfw_transactions" VALUES('open','shop',1,'0-018bcfe5684c60d4a78a42c82bb3b5a0','{"gid":"open","timeout_s":3600,"action":"","outcome":"open","branches":[{"name":"018bcfe5691f4fb421496043e42ca917","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":[]},{"name":"018bcfe56924dadc7725d7806daf1894","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":[]},{"name":"018bcfe5692949f50c94e53f450ae0a3","method":"shop.Stock/hold","is_pending":false,"trouble":"","note":"reservation","rows":[]},{"name":"018bcfe5692ed344858fe790334e3521","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":[]}],"owner":"018bcfe5691a26cf568ec88a59f9b8a9"}','',1700000000282,NULL,NULL);
CREATE INDEX ix_rpcfw_transactions_delete_at ON rpcfw_transactions (delete_at);
CREATE INDEX ix_rpcfw_steps_delete_at ON rpcfw_steps (delete_at);
CREATE INDEX ix_rpcfw_outbox_message_key ON rpcfw_outbox (message_key, due_at);
CREATE INDEX ix_rpcfw_outbox_keys_delete_at ON rpcfw_outbox_keys (delete_at);
COMMIT;
