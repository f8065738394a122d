BEGIN TRANSACTION;
CREATE TABLE rpcfw_instances (
	id VARCHAR(200) NOT NULL, 
	application VARCHAR(200) NOT NULL, 
	expires_at BIGINT NOT NULL, 
	PRIMARY KEY (id)
);
INSERT INTO "rpcfw_instances" VALUES('relay-8d9001d32c6a703d95921a77115050f33dd823d3f1730bd35215dcbecad6dc20','0-00018bcfe568387759c9c6e74590d3ec60',0);
INSERT INTO "rpcfw_instances" VALUES('database','018bcfe56843ca57077a8e20ebf93b87',0);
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
INSERT INTO "rpcfw_outbox" VALUES(1,'018bcfe568b47f0bf60b5abcbf9a0823','shop',1,'shop.sold','rice',X'A472696365',1700000000180,0,'');
CREATE TABLE rpcfw_outbox_keys (
	id VARCHAR(200) NOT NULL, 
	delete_at BIGINT, 
	PRIMARY KEY (id)
);
INSERT INTO "rpcfw_outbox_keys" VALUES('rice',1700003600180);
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
INSERT INTO "rpcfw_steps" VALUES('018bcfe568657d7ac17c63bc4d40cc4a',1,'order-7','undone',0,X'81A3736B75A3746561',NULL,NULL,8007200000124);
INSERT INTO "rpcfw_steps" VALUES('018bcfe5689209dab1649531388272dc',1,'order-7','undone',0,X'81A3736B75A3746561',NULL,NULL,8007200000155);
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
INSERT INTO "rpcfw_transactions" VALUES('order-7','shop',1,'0-00018bcfe568387759c9c6e74590d3ec60','{"gid":"order-7","timeout_s":30.0,"action":"undo","outcome":"aborted","branches":[{"name":"018bcfe5689209dab1649531388272dc","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56843ca57077a8e20ebf93b87.0c3e41c9","mem://local","","returned"]}],"owner":"018bcfe5687bbab2c985d3e26590e4bf","attempt":2,"abort_reason":{"step":"","code":"UNKNOWN","message":"LookupError; see the server''s log for details"}}','',1700000000143,NULL,8007200000164);
CREATE INDEX ix_rpcfw_transactions_delete_at ON rpcfw_transactions (delete_at);
CREATE INDEX ix_rpcfw_steps_delete_at ON rpcfw_steps (delete_at);
CREATE INDEX ix_rpcfw_outbox_message_key ON rpcfw_outbox (message_key, due_at);
CREATE INDEX ix_rpcfw_outbox_keys_delete_at ON rpcfw_outbox_keys (delete_at);
COMMIT;
