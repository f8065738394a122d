BEGIN TRANSACTION;
CREATE TABLE rpcfw_instances (
	id VARCHAR(200) NOT NULL, 
	application VARCHAR(200) NOT NULL, 
	expires_at BIGINT NOT NULL, 
	PRIMARY KEY (id)
);
INSERT INTO "rpcfw_instances" VALUES('relay-8d9001d32c6a703d95921a77115050f33dd823d3f1730bd35215dcbecad6dc20','0-00018bcfe56a3a7ca7afe032fd5ab93499',0);
INSERT INTO "rpcfw_instances" VALUES('database','018bcfe56a6b7b90b0d0a56b5d79fe96',0);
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
INSERT INTO "rpcfw_outbox" VALUES(1,'018bcfe56ccd7e7fbb094be1bc60dde5','shop',1,'shop.sold','rice',X'A472696365',1700000001229,0,'');
CREATE TABLE rpcfw_outbox_keys (
	id VARCHAR(200) NOT NULL, 
	delete_at BIGINT, 
	PRIMARY KEY (id)
);
INSERT INTO "rpcfw_outbox_keys" VALUES('rice',1700003601229);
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
	method BLOB, 
	PRIMARY KEY (id)
);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56b2972f89ad8e7a0f8d40fea',1,'order-7','undone',0,X'81A3736B75A3746561',NULL,NULL,8007200000919,X'73686F702E53746F636B2F74616B650A7B7D');
INSERT INTO "rpcfw_steps" VALUES('018bcfe56bfd75c1aff1d91d424599e5',1,'order-7','undone',0,X'81A3736B75A3746561',NULL,NULL,8007200001078,X'73686F702E53746F636B2F74616B650A7B7D');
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
INSERT INTO "rpcfw_transactions" VALUES('order-7','shop',1,'0-00018bcfe56a3a7ca7afe032fd5ab93499','{"gid":"order-7","timeout_s":30.0,"action":"undo","outcome":"aborted","branches":[{"name":"018bcfe56bfd75c1aff1d91d424599e5","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56a6b7b90b0d0a56b5d79fe96.ca5ae821","mem://local","","returned"]}],"owner":"018bcfe56b977eab986ccb8f263ea034","attempt":2,"abort_reason":{"step":"","code":"UNKNOWN","message":"LookupError; see the server''s log for details"}}','',1700000001008,NULL,8007200001127);
CREATE INDEX ix_rpcfw_transactions_delete_at ON rpcfw_transactions (delete_at);
CREATE INDEX ix_rpcfw_steps_delete_at ON rpcfw_steps (delete_at);
CREATE INDEX ix_rpcfw_outbox_message_key ON rpcfw_outbox (message_key, due_at);
CREATE INDEX ix_rpcfw_outbox_keys_delete_at ON rpcfw_outbox_keys (delete_at);
COMMIT;
