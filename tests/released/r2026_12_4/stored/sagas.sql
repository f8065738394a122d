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
INSERT INTO "rpcfw_instances" VALUES('0-00018bcfe56926b850cbd66e657f991168','shop',1700000010908);
INSERT INTO "rpcfw_instances" VALUES('relay-8d9001d32c6a703d95921a77115050f33dd823d3f1730bd35215dcbecad6dc20','0-00018bcfe56926b850cbd66e657f991168',0);
INSERT INTO "rpcfw_instances" VALUES('database','018bcfe5693cd197b88c55328d3a96bb',0);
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
INSERT INTO "rpcfw_outbox" VALUES(1,'018bcfe56b1c4e1c37e50aa7f38ce2eb','shop',1,'shop.sold','tea',X'83A66E756D62657201A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000797,1700000000946,'ConnectionError: the broker is unavailable');
INSERT INTO "rpcfw_outbox" VALUES(2,'018bcfe56b1f7d976608eee9f24a9717','shop',1,'shop.sold','tea',X'83A66E756D62657202A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000799,0,'');
INSERT INTO "rpcfw_outbox" VALUES(3,'018bcfe56b20feae4b4a0c394b0d65b5','shop',1,'shop.sold','tea',X'83A66E756D62657203A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000800,0,'');
INSERT INTO "rpcfw_outbox" VALUES(4,'018bcfe56b21fc5fa1cf7f328af3e30d','shop',1,'shop.sold','018bcfe56b21fc5fa1cf7f328af3e30d',X'83A66E756D62657204A57072696365A4332E3235A3646179AA323032362D30352D3031',1700000000801,1700000000946,'ConnectionError: the broker is unavailable');
CREATE TABLE rpcfw_outbox_keys (
	id VARCHAR(200) NOT NULL, 
	delete_at BIGINT, 
	PRIMARY KEY (id)
);
INSERT INTO "rpcfw_outbox_keys" VALUES('tea',1700003600800);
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
INSERT INTO "rpcfw_steps" VALUES('1c5d01b34b5decb97dbcbaa88988a81bf2fcd2bf3a4aa458b020b2d469af2b9b-1c4c37475d30fa4db761cdb4ea5774ca9afb196308ec36330554ba94fdcaa351',1,'1c5d01b34b5decb97dbcbaa88988a81bf2fcd2bf3a4aa458b020b2d469af2b9b','type',1700000000278,NULL,X'31373030303030303030323833',X'9193A3646179A66E756D626572A57072696365',4611686018427387904);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56962016d10fe663a198286f0',1,'finished','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000509);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56a2b3627704c1a0ad70b3484',1,'finished','done',0,X'81A563656E7473CD0145',X'D9203031386263666535366132623336323737303463316130616437306233343834',NULL,8322560000562);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56a3d15ee071f4b2f350ae646',1,'finished','completed',0,X'81A47365617407',NULL,NULL,8007200000615);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56a4a1dd2077a488d498a9eb3',1,'finished','completed',0,X'81A761646472657373A4426F6E6E',NULL,NULL,8007200000642);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56a9b1beecf20cbf69a787a68',1,'committed','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000672);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56aa6fbefb4c2f64c9609a6e5',1,'committed','done',0,X'81A563656E7473CD0145',X'D9203031386263666535366161366662656662346332663634633936303961366535',NULL,8322560000683);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56ab2bf1c9e245f6c10a45a9b',1,'committed','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56abdcc4cd40a8da9f326465b',1,'committed','done',0,X'81A761646472657373A4426F6E6E',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56acd091fa1af23b146992ddc',1,'aborted','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000742);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56af1ab4d5a916b79610495d4',1,'aborted','done',0,X'81A563656E7473CD0145',X'D9203031386263666535366166316162346435613931366237393631303439356434',NULL,8322560000761);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56b0116466fec20e2b923617f',1,'aborted','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56b0a762053e9e5d02fb7a02d',1,'aborted','undone',0,X'81A761646472657373A4426F6E6E',NULL,NULL,8007200000794);
INSERT INTO "rpcfw_steps" VALUES('3bf963e085d9474f4e34ec6424a5d4a655540c8e430b9a4f19010fb9b2b50b2f',1,'018bcfe56b1c4e1c37e50aa7f38ce2eb','done',0,X'CEB97C1DA0A2616ABE33B7C6F4E740E8D5BD3ED7DFCFDEEA3A9B57E9E9604274',NULL,NULL,8322560000819);
INSERT INTO "rpcfw_steps" VALUES('e8049b418692e23c1e8a05c40aa4446cdb922ec6e22b6b3f36495fec1bf3f9eb',1,'018bcfe56b21fc5fa1cf7f328af3e30d','done',0,X'FD6D4350C696ACB1028C61842584CE414CFB157CD51D6BD78A96D3E14B79D7D0',NULL,NULL,8322560000821);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56b1c4e1c37e50aa7f38ce2eb',1,'018bcfe56b1c4e1c37e50aa7f38ce2eb','message',0,NULL,NULL,X'82A57472616365A0A964656C69766572656481D92C72706366772E5F70726F746F636F6C732E63616C6C732E737475622E73686F702E53746F636B2E636F756E7491B073686F702E53746F636B2F636F756E74',NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56b21fc5fa1cf7f328af3e30d',1,'018bcfe56b21fc5fa1cf7f328af3e30d','message',0,NULL,NULL,X'82A57472616365A0A964656C69766572656481D92C72706366772E5F70726F746F636F6C732E63616C6C732E737475622E73686F702E53746F636B2E636F756E7491B073686F702E53746F636B2F636F756E74',NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56b6a2b52ebd18c6dc7456d96',1,'open','done',0,X'81A46974656D83A3736B75A3746561DB00000005756E69747301A6636F75706F6EA466726565',X'A4332E3235',X'81A674656E616E74A461636D65',8322560000880);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56b75cb360f65e710cdc32921',1,'open','done',0,X'81A563656E7473CD0145',X'D9203031386263666535366237356362333630663635653731306364633332393231',NULL,8322560000890);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56b818dd0ae85715b614a8655',1,'open','done',0,X'81A47365617407',NULL,NULL,NULL);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56b8bde02f0c68a8ad7fc0f6e',1,'open','done',0,X'81A761646472657373A4426F6E6E',NULL,NULL,NULL);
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
INSERT INTO "rpcfw_transactions" VALUES('finished','shop',1,'0-00018bcfe56926b850cbd66e657f991168','{"gid":"finished","timeout_s":3600,"action":"complete","outcome":"committed","branches":[{"name":"018bcfe56962016d10fe663a198286f0","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe5693cd197b88c55328d3a96bb.c765d47c","tcp://127.0.0.1:28900","",""]},{"name":"018bcfe56a2b3627704c1a0ad70b3484","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe5693cd197b88c55328d3a96bb.c765d47c","tcp://127.0.0.1:28900","",""]},{"name":"018bcfe56a3d15ee071f4b2f350ae646","method":"shop.Stock/hold","is_pending":false,"trouble":"","note":"reservation","rows":["018bcfe5693cd197b88c55328d3a96bb.c765d47c","tcp://127.0.0.1:28900","",""]},{"name":"018bcfe56a4a1dd2077a488d498a9eb3","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe5693cd197b88c55328d3a96bb.c765d47c","tcp://127.0.0.1:28900","",""]}],"owner":"018bcfe5695c0ef8cb6270bd95ed2d34"}','',1700000000348,NULL,8007200000651);
INSERT INTO "rpcfw_transactions" VALUES('committed','shop',1,'0-00018bcfe56926b850cbd66e657f991168','{"gid":"committed","timeout_s":3600,"action":"complete","outcome":"committed","branches":[{"name":"018bcfe56a9b1beecf20cbf69a787a68","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe5693cd197b88c55328d3a96bb.c765d47c","tcp://127.0.0.1:28900","",""]},{"name":"018bcfe56aa6fbefb4c2f64c9609a6e5","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe5693cd197b88c55328d3a96bb.c765d47c","tcp://127.0.0.1:28900","",""]},{"name":"018bcfe56ab2bf1c9e245f6c10a45a9b","method":"shop.Stock/hold","is_pending":true,"trouble":"","note":"reservation","rows":["018bcfe5693cd197b88c55328d3a96bb.c765d47c","tcp://127.0.0.1:28900","",""]},{"name":"018bcfe56abdcc4cd40a8da9f326465b","method":"shop.Stock/ship","is_pending":true,"trouble":"","note":"after_commit","rows":["018bcfe5693cd197b88c55328d3a96bb.c765d47c","tcp://127.0.0.1:28900","",""]}],"owner":"018bcfe56a9740b12caee76f1e09f86e"}','shop.Stock/hold: RpcError: UNAVAILABLE: the warehouse is closed',1700000000663,NULL,NULL);
INSERT INTO "rpcfw_transactions" VALUES('aborted','shop',1,'0-00018bcfe56926b850cbd66e657f991168','{"gid":"aborted","timeout_s":3600,"action":"undo","outcome":"aborted","branches":[{"name":"018bcfe56acd091fa1af23b146992ddc","method":"shop.Stock/take","is_pending":true,"trouble":"","note":"step","rows":["018bcfe5693cd197b88c55328d3a96bb.c765d47c","tcp://127.0.0.1:28900","","returned"]},{"name":"018bcfe56af1ab4d5a916b79610495d4","method":"shop.Stock/charge","is_pending":true,"trouble":"","note":"step","rows":["018bcfe5693cd197b88c55328d3a96bb.c765d47c","tcp://127.0.0.1:28900","","returned"]},{"name":"018bcfe56b0116466fec20e2b923617f","method":"shop.Stock/hold","is_pending":true,"trouble":"","note":"reservation","rows":["018bcfe5693cd197b88c55328d3a96bb.c765d47c","tcp://127.0.0.1:28900","","returned"]},{"name":"018bcfe56b0a762053e9e5d02fb7a02d","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe5693cd197b88c55328d3a96bb.c765d47c","tcp://127.0.0.1:28900","","returned"]}],"owner":"018bcfe56ac9b46977a932f3944f25f4"}','shop.Stock/hold: RpcError: UNAVAILABLE: the warehouse is closed',1700000000713,NULL,NULL);
INSERT INTO "rpcfw_transactions" VALUES('open','shop',1,'0-00018bcfe56926b850cbd66e657f991168','{"gid":"open","timeout_s":3600,"action":"","outcome":"open","branches":[{"name":"018bcfe56b6a2b52ebd18c6dc7456d96","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe5693cd197b88c55328d3a96bb.c765d47c","tcp://127.0.0.1:28900","",""]},{"name":"018bcfe56b75cb360f65e710cdc32921","method":"shop.Stock/charge","is_pending":false,"trouble":"","note":"step","rows":["018bcfe5693cd197b88c55328d3a96bb.c765d47c","tcp://127.0.0.1:28900","",""]},{"name":"018bcfe56b818dd0ae85715b614a8655","method":"shop.Stock/hold","is_pending":false,"trouble":"","note":"reservation","rows":["018bcfe5693cd197b88c55328d3a96bb.c765d47c","tcp://127.0.0.1:28900","",""]},{"name":"018bcfe56b8bde02f0c68a8ad7fc0f6e","method":"shop.Stock/ship","is_pending":false,"trouble":"","note":"after_commit","rows":["018bcfe5693cd197b88c55328d3a96bb.c765d47c","tcp://127.0.0.1:28900","",""]}],"owner":"018bcfe56b64c7ff2df22e1259c13c55"}','',1700000000868,NULL,NULL);
CREATE INDEX ix_rpcfw_transactions_delete_at ON rpcfw_transactions (delete_at);
CREATE INDEX ix_rpcfw_steps_delete_at ON rpcfw_steps (delete_at);
CREATE INDEX ix_rpcfw_outbox_message_key ON rpcfw_outbox (message_key, due_at);
CREATE INDEX ix_rpcfw_outbox_keys_delete_at ON rpcfw_outbox_keys (delete_at);
COMMIT;
