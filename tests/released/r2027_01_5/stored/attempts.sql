BEGIN TRANSACTION;
CREATE TABLE rpcfw_instances (
	id VARCHAR(200) NOT NULL, 
	application VARCHAR(200) NOT NULL, 
	expires_at BIGINT NOT NULL, 
	PRIMARY KEY (id)
);
INSERT INTO "rpcfw_instances" VALUES('relay-8d9001d32c6a703d95921a77115050f33dd823d3f1730bd35215dcbecad6dc20','0-00018bcfe568189d9ef3d549b83bc14452',0);
INSERT INTO "rpcfw_instances" VALUES('database','018bcfe5681dbe3601fa529f89e75164',0);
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
INSERT INTO "rpcfw_outbox" VALUES(1,'018bcfe5684c35020dab344cd0e7dc21','shop',1,'shop.sold','rice',X'A472696365',1700000000076,0,'');
CREATE TABLE rpcfw_outbox_keys (
	id VARCHAR(200) NOT NULL, 
	delete_at BIGINT, 
	PRIMARY KEY (id)
);
INSERT INTO "rpcfw_outbox_keys" VALUES('rice',1700003600076);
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
INSERT INTO "rpcfw_steps" VALUES('018bcfe5682b755921b2ef0effd39d00',1,'order-7','undone',0,X'81A3736B75A3746561',NULL,NULL,8007200000050);
INSERT INTO "rpcfw_steps" VALUES('018bcfe56838f9041064c6ed3fbaf745',1,'order-7','undone',0,X'81A3736B75A3746561',NULL,NULL,8007200000059);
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
INSERT INTO "rpcfw_transactions" VALUES('order-7','shop',1,'0-00018bcfe568189d9ef3d549b83bc14452','{"gid":"order-7","timeout_s":30.0,"action":"undo","outcome":"aborted","branches":[{"name":"018bcfe56838f9041064c6ed3fbaf745","method":"shop.Stock/take","is_pending":false,"trouble":"","note":"step","rows":["018bcfe5681dbe3601fa529f89e75164.04f54dcb","mem://local","","returned"]}],"owner":"018bcfe56832c6292a762998aa1ffd7b","attempt":2,"abort_reason":{"step":"","code":"UNKNOWN","message":"LookupError; see the server''s log for details"}}','',1700000000055,NULL,8007200000063);
CREATE INDEX ix_rpcfw_transactions_delete_at ON rpcfw_transactions (delete_at);
CREATE INDEX ix_rpcfw_steps_delete_at ON rpcfw_steps (delete_at);
CREATE INDEX ix_rpcfw_outbox_message_key ON rpcfw_outbox (message_key, due_at);
CREATE INDEX ix_rpcfw_outbox_keys_delete_at ON rpcfw_outbox_keys (delete_at);
COMMIT;
