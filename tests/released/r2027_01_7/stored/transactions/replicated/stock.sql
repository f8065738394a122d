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
INSERT INTO "branch_actions" VALUES('tcc-open','bd50153c','',0,'{"sku":"tcc-open","quantity":2}','100',1799514083);
INSERT INTO "branch_actions" VALUES('saga-open','31b1dc5b','',0,'{"sku":"saga-open","quantity":2}','100',1799514083);
INSERT INTO "branch_actions" VALUES('at-open','a373f154','',0,'{"sku":"at-open","quantity":2}','100',1799514083);
INSERT INTO "branch_actions" VALUES('tcc-decided','f5749c69','',0,'{"sku":"tcc-decided","quantity":2}','100',1799514083);
INSERT INTO "branch_actions" VALUES('2pc-decided','dcb209e1','',0,'{"sku":"2pc-decided","quantity":2}','100',1799514083);
CREATE TABLE coordinators (log VARCHAR(100) PRIMARY KEY, epoch BIGINT NOT NULL);
INSERT INTO "coordinators" VALUES('a70f04ab5412b938',1);
CREATE TABLE outbox (id VARCHAR(100) PRIMARY KEY, topic VARCHAR(100) NOT NULL, body TEXT NOT NULL);
CREATE TABLE redo_records (
    locked VARCHAR(200) PRIMARY KEY,
    gid VARCHAR(100) NOT NULL,
    is_prepared INTEGER NOT NULL,
    changes TEXT NOT NULL
);
INSERT INTO "redo_records" VALUES('sku=2pc-decided','2pc-decided',1,'{"dcb209e1":[["UPDATE stock SET available = available + ?, frozen = frozen + ? WHERE sku = ? AND available + ? >= 0 AND frozen + ? >= 0",[-2,0,"2pc-decided",-2,0],1,[]]]}');
INSERT INTO "redo_records" VALUES('xa','xa-decided',1,'{"67ebf2b5":[["branch_actions",["xa-decided","67ebf2b5","",0,"{\"sku\":\"xa-decided\",\"quantity\":2}","null",1799514084],1,["gid","branch","action","is_closed","arguments","result","written_at"]],["UPDATE stock SET available = available + ?, frozen = frozen + ? WHERE sku = ? AND available + ? >= 0 AND frozen + ? >= 0",[-2,0,"xa-decided",-2,0],1,[]],["UPDATE branch_actions SET result = ? WHERE gid = ? AND branch = ? AND action = ?",["100","xa-decided","67ebf2b5",""],1,[]]]}');
CREATE TABLE rpcfw_instances (
	id VARCHAR(200) NOT NULL, 
	application VARCHAR(200) NOT NULL, 
	expires_at BIGINT NOT NULL, 
	PRIMARY KEY (id)
);
INSERT INTO "rpcfw_instances" VALUES('0-0001a2fb65d19c7b21ad4867b0d72f6f25','stock',1799514088745);
INSERT INTO "rpcfw_instances" VALUES('relay-08c4242b5f585628bb8cef8ede40e9895b8719eb8070aee2d96613583ee3904a','0-0001a2fb65d19c7b21ad4867b0d72f6f25',0);
INSERT INTO "rpcfw_instances" VALUES('database','01a2fb65d19f7370bd5ff4b10e61efa3',0);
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
INSERT INTO "rpcfw_steps" VALUES('2ce7033f955030ce6e115cdaa62af611f006172526e76d93e8c869a15b5cfed9-db1ddbd5e4f9b0ed9ea1d6dfbd94f684b38014bdb5e81f2f65c749535ee7424d',1,'2ce7033f955030ce6e115cdaa62af611f006172526e76d93e8c869a15b5cfed9','type',1799514083733,NULL,X'31373939353134303833373333',X'9295A563656E7473A66E756D626572A87175616E74697479A3736B75A47573657291A56F72646572',4611686018427387904,NULL);
INSERT INTO "rpcfw_steps" VALUES('73c5853ea736d2779a57b5f318350591251d84dc352bfd148a7ee2f861f21d09-db1ddbd5e4f9b0ed9ea1d6dfbd94f684b38014bdb5e81f2f65c749535ee7424d',1,'73c5853ea736d2779a57b5f318350591251d84dc352bfd148a7ee2f861f21d09','type',1799514083735,NULL,X'31373939353134303833373335',X'9295A563656E7473A66E756D626572A87175616E74697479A3736B75A47573657291A56F72646572',4611686018427387904,NULL);
INSERT INTO "rpcfw_steps" VALUES('54b5cd67f2bf64c35d70d1c12660fca8bb208616114db72fb6b52596da4e4abe-db1ddbd5e4f9b0ed9ea1d6dfbd94f684b38014bdb5e81f2f65c749535ee7424d',1,'54b5cd67f2bf64c35d70d1c12660fca8bb208616114db72fb6b52596da4e4abe','type',1799514083736,NULL,X'31373939353134303833373336',X'9295A563656E7473A66E756D626572A87175616E74697479A3736B75A47573657291A56F72646572',4611686018427387904,NULL);
INSERT INTO "rpcfw_steps" VALUES('a9a862e800ea982efae551202ee11c06a7d1461289e0ff0439170bc7fe894800-db1ddbd5e4f9b0ed9ea1d6dfbd94f684b38014bdb5e81f2f65c749535ee7424d',1,'a9a862e800ea982efae551202ee11c06a7d1461289e0ff0439170bc7fe894800','type',1799514083738,NULL,X'31373939353134303833373338',X'9295A563656E7473A66E756D626572A87175616E74697479A3736B75A47573657291A56F72646572',4611686018427387904,NULL);
INSERT INTO "rpcfw_steps" VALUES('3ec0eba25fdcbc0a83f965209a55fad5259a784d065863bc73f944796e2ceb24-762ce43dd4c74fccd8548b7d15620f5a6bc8c5b375543a6a2c8226f2214099bd',1,'3ec0eba25fdcbc0a83f965209a55fad5259a784d065863bc73f944796e2ceb24','type',1799514083739,NULL,X'31373939353134303833373339',X'9295A563656E7473A66E756D626572A87175616E74697479A3736B75A47573657292A76661696C757265A56F72646572',4611686018427387904,NULL);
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
INSERT INTO "undo_records" VALUES('at-open',1,'a373f154','[["stock", ["sku"], ["sku", "available", "frozen", "price_cents"], ["at-open", 10, 0, 100], ["at-open", 8, 0, 100]]]');
CREATE INDEX ix_rpcfw_transactions_delete_at ON rpcfw_transactions (delete_at);
CREATE INDEX ix_rpcfw_steps_delete_at ON rpcfw_steps (delete_at);
CREATE INDEX ix_rpcfw_outbox_message_key ON rpcfw_outbox (message_key, due_at);
CREATE INDEX ix_rpcfw_outbox_keys_delete_at ON rpcfw_outbox_keys (delete_at);
COMMIT;
