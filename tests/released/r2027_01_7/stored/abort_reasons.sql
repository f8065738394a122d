BEGIN TRANSACTION;
CREATE TABLE rpcfw_instances (
	id VARCHAR(200) NOT NULL, 
	application VARCHAR(200) NOT NULL, 
	expires_at BIGINT NOT NULL, 
	PRIMARY KEY (id)
);
INSERT INTO "rpcfw_instances" VALUES('relay-8d9001d32c6a703d95921a77115050f33dd823d3f1730bd35215dcbecad6dc20','1-00018bcfe569dd70a48d589adb65cfa589',0);
INSERT INTO "rpcfw_instances" VALUES('database','018bcfe56a0977998f7716c3254375cc',0);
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
CREATE TABLE rpcfw_outbox_keys (
	id VARCHAR(200) NOT NULL, 
	delete_at BIGINT, 
	PRIMARY KEY (id)
);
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
INSERT INTO "rpcfw_steps" VALUES('018bcfe56ab573a8b4acf145d266397f',1,'order-7','undone',0,NULL,NULL,NULL,8322560000814,NULL);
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
INSERT INTO "rpcfw_transactions" VALUES('order-7','shop',1,'1-00018bcfe569dd70a48d589adb65cfa589','{"gid":"order-7","timeout_s":30.0,"action":"undo","outcome":"aborted","branches":[{"name":"018bcfe56ab573a8b4acf145d266397f","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe56a0977998f7716c3254375cc.4651fc85","mem://local","",""]}],"owner":"018bcfe56a9c7827bbb8fd300a732da6","attempt":1,"abort_reason":{"step":"shop.Stock/take","code":"NOT_FOUND","message":"no tea in K\u00f6ln"}}','',1700000000669,NULL,8007200000833);
CREATE INDEX ix_rpcfw_transactions_delete_at ON rpcfw_transactions (delete_at);
CREATE INDEX ix_rpcfw_steps_delete_at ON rpcfw_steps (delete_at);
CREATE INDEX ix_rpcfw_outbox_message_key ON rpcfw_outbox (message_key, due_at);
CREATE INDEX ix_rpcfw_outbox_keys_delete_at ON rpcfw_outbox_keys (delete_at);
COMMIT;
