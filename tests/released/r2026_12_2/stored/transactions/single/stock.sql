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
INSERT INTO "branch_actions" VALUES('tcc-open','ff8146b2','',0,'["tcc-open",2]','100',1798255659);
INSERT INTO "branch_actions" VALUES('saga-open','91626df3','',0,'["saga-open",2]','100',1798255659);
INSERT INTO "branch_actions" VALUES('at-open','c306cac2','',0,'["at-open",2]','100',1798255660);
INSERT INTO "branch_actions" VALUES('tcc-decided','25747c0d','',0,'["tcc-decided",2]','100',1798255660);
INSERT INTO "branch_actions" VALUES('2pc-decided','2d6bcf58','',0,'["2pc-decided",2]','100',1798255660);
CREATE TABLE coordinators (log VARCHAR(100) PRIMARY KEY, epoch BIGINT NOT NULL);
INSERT INTO "coordinators" VALUES('b641d7a08c8bb2c9',1);
CREATE TABLE outbox (id VARCHAR(100) PRIMARY KEY, topic VARCHAR(100) NOT NULL, body TEXT NOT NULL);
CREATE TABLE redo_records (
    locked VARCHAR(200) PRIMARY KEY,
    gid VARCHAR(100) NOT NULL,
    is_prepared INTEGER NOT NULL,
    changes TEXT NOT NULL
);
INSERT INTO "redo_records" VALUES('sku=2pc-decided','2pc-decided',1,'{"2d6bcf58":[["UPDATE stock SET available = available + ?, frozen = frozen + ? WHERE sku = ? AND available + ? >= 0 AND frozen + ? >= 0",[-2,0,"2pc-decided",-2,0],1,[]]]}');
INSERT INTO "redo_records" VALUES('xa','xa-decided',1,'{"f91b40e6":[["branch_actions",["xa-decided","f91b40e6","",0,"[\"xa-decided\",2]","null",1798255660],1,["gid","branch","action","is_closed","arguments","result","written_at"]],["UPDATE stock SET available = available + ?, frozen = frozen + ? WHERE sku = ? AND available + ? >= 0 AND frozen + ? >= 0",[-2,0,"xa-decided",-2,0],1,[]],["UPDATE branch_actions SET result = ? WHERE gid = ? AND branch = ? AND action = ?",["100","xa-decided","f91b40e6",""],1,[]]]}');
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
INSERT INTO "undo_records" VALUES('at-open',1,'c306cac2','[["stock", ["sku"], ["sku", "available", "frozen", "price_cents"], ["at-open", 10, 0, 100], ["at-open", 8, 0, 100]]]');
COMMIT;
