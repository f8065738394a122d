BEGIN TRANSACTION;
CREATE TABLE branch_actions (
    gid VARCHAR(100) NOT NULL,
    branch VARCHAR(100) NOT NULL,
    action VARCHAR(100) NOT NULL,
    is_closed INTEGER NOT NULL,
    arguments TEXT NOT NULL,
    result TEXT NOT NULL,
    written_at BIGINT NOT NULL,
    PRIMARY KEY (gid, branch, action),
    UNIQUE (written_at, gid, branch, action)
);
INSERT INTO "branch_actions" VALUES('tcc-open','03c399b9','',0,'{"sku":"tcc-open","quantity":2}','100',1798308826);
INSERT INTO "branch_actions" VALUES('saga-open','7dea0c13','',0,'{"sku":"saga-open","quantity":2}','100',1798308826);
INSERT INTO "branch_actions" VALUES('at-open','27788faa','',0,'{"sku":"at-open","quantity":2}','100',1798308826);
INSERT INTO "branch_actions" VALUES('tcc-decided','c283b780','',0,'{"sku":"tcc-decided","quantity":2}','100',1798308826);
INSERT INTO "branch_actions" VALUES('2pc-decided','0aa395cb','',0,'{"sku":"2pc-decided","quantity":2}','100',1798308826);
CREATE TABLE coordinators (log VARCHAR(100) PRIMARY KEY, epoch BIGINT NOT NULL);
INSERT INTO "coordinators" VALUES('0c7a463c54534ccc',1);
CREATE TABLE outbox (id VARCHAR(100) PRIMARY KEY, topic VARCHAR(100) NOT NULL, body TEXT NOT NULL);
CREATE TABLE redo_records (
    locked VARCHAR(200) PRIMARY KEY,
    gid VARCHAR(100) NOT NULL,
    is_prepared INTEGER NOT NULL,
    changes TEXT NOT NULL
);
INSERT INTO "redo_records" VALUES('sku=2pc-decided','2pc-decided',1,'{"0aa395cb":[["UPDATE stock SET available = available + ?, frozen = frozen + ? WHERE sku = ? AND available + ? >= 0 AND frozen + ? >= 0",[-2,0,"2pc-decided",-2,0],1,[]]]}');
INSERT INTO "redo_records" VALUES('xa','xa-decided',1,'{"42c63d18":[["branch_actions",["xa-decided","42c63d18","",0,"{\"sku\":\"xa-decided\",\"quantity\":2}","null",1798308826],1,["gid","branch","action","is_closed","arguments","result","written_at"]],["UPDATE stock SET available = available + ?, frozen = frozen + ? WHERE sku = ? AND available + ? >= 0 AND frozen + ? >= 0",[-2,0,"xa-decided",-2,0],1,[]],["UPDATE branch_actions SET result = ? WHERE gid = ? AND branch = ? AND action = ?",["100","xa-decided","42c63d18",""],1,[]]]}');
CREATE TABLE rpcfw_instances (
	id VARCHAR(200) NOT NULL, 
	application VARCHAR(200) NOT NULL, 
	expires_at BIGINT NOT NULL, 
	PRIMARY KEY (id)
);
INSERT INTO "rpcfw_instances" VALUES('0-01a2b38f0c18c4e0e3c1b6a0b29bfe8e','stock',1798308831145);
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
	PRIMARY KEY (id)
);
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
CREATE TABLE stock (
        sku VARCHAR(100) PRIMARY KEY, available INTEGER NOT NULL, frozen INTEGER NOT NULL, price_cents INTEGER NOT NULL
    );
INSERT INTO "stock" VALUES('tea',1000,0,300);
INSERT INTO "stock" VALUES('coffee',1000,0,500);
INSERT INTO "stock" VALUES('tcc-open',8,2,100);
INSERT INTO "stock" VALUES('saga-open',8,0,100);
INSERT INTO "stock" VALUES('at-open',8,0,100);
INSERT INTO "stock" VALUES('tcc-decided',8,2,100);
INSERT INTO "stock" VALUES('2pc-decided',10,0,100);
INSERT INTO "stock" VALUES('xa-decided',10,0,100);
CREATE TABLE undo_records (
    gid VARCHAR(100) NOT NULL,
    number INTEGER NOT NULL,
    branch VARCHAR(100) NOT NULL,
    changes TEXT NOT NULL,
    PRIMARY KEY (gid, number)
);
INSERT INTO "undo_records" VALUES('at-open',1,'27788faa','[["stock", ["sku"], ["sku", "available", "frozen", "price_cents"], ["at-open", 10, 0, 100], ["at-open", 8, 0, 100]]]');
CREATE INDEX ix_rpcfw_transactions_delete_at ON rpcfw_transactions (delete_at);
CREATE INDEX ix_rpcfw_steps_delete_at ON rpcfw_steps (delete_at);
CREATE INDEX ix_rpcfw_outbox_message_key ON rpcfw_outbox (message_key, due_at);
CREATE INDEX ix_rpcfw_outbox_keys_delete_at ON rpcfw_outbox_keys (delete_at);
COMMIT;
