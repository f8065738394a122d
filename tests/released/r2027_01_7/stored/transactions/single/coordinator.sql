BEGIN TRANSACTION;
CREATE TABLE deliveries (
        id VARCHAR(100) NOT NULL, service VARCHAR(100) NOT NULL, is_half INTEGER NOT NULL, trouble TEXT NOT NULL,
        PRIMARY KEY (id, service)
    );
CREATE TABLE logs (
        name VARCHAR(20) PRIMARY KEY, id VARCHAR(100) NOT NULL, epoch BIGINT NOT NULL, writes BIGINT NOT NULL
    );
INSERT INTO "logs" VALUES('coordinator','c53e236955f95009',1,17);
CREATE TABLE messages (
        id VARCHAR(100) PRIMARY KEY, topic VARCHAR(100) NOT NULL, body TEXT NOT NULL
    );
CREATE TABLE transaction_events (
        gid VARCHAR(100) NOT NULL, number INTEGER NOT NULL, written_at BIGINT NOT NULL, event TEXT NOT NULL,
        PRIMARY KEY (gid, number)
    );
INSERT INTO "transaction_events" VALUES('tcc-open',0,1799514083,'null');
INSERT INTO "transaction_events" VALUES('tcc-open',1,1799514083,'{"type":"Enlist","branch":"3d28c509","method":"tcc.Stock/reserve","note":""}');
INSERT INTO "transaction_events" VALUES('saga-open',0,1799514083,'null');
INSERT INTO "transaction_events" VALUES('saga-open',1,1799514083,'{"type":"Enlist","branch":"a6b0458a","method":"saga.Stock/take","note":""}');
INSERT INTO "transaction_events" VALUES('at-open',0,1799514083,'null');
INSERT INTO "transaction_events" VALUES('at-open',1,1799514083,'{"type":"Enlist","branch":"88ea0597","method":"at.Stock/take","note":""}');
INSERT INTO "transaction_events" VALUES('at-open',2,1799514083,'{"type":"Lock","branch":"88ea0597","rows":["stock.stock [\"at-open\"]"]}');
INSERT INTO "transaction_events" VALUES('tcc-decided',0,1799514083,'null');
INSERT INTO "transaction_events" VALUES('tcc-decided',1,1799514083,'{"type":"Enlist","branch":"209026d3","method":"tcc.Stock/reserve","note":""}');
INSERT INTO "transaction_events" VALUES('tcc-decided',2,1799514083,'{"type":"Decide","commit":true}');
INSERT INTO "transaction_events" VALUES('2pc-decided',0,1799514083,'null');
INSERT INTO "transaction_events" VALUES('2pc-decided',1,1799514083,'{"type":"Enlist","branch":"d402b7c2","method":"two_phase.Stock/take","note":""}');
INSERT INTO "transaction_events" VALUES('2pc-decided',2,1799514083,'{"type":"Decide","commit":true}');
INSERT INTO "transaction_events" VALUES('2pc-decided',3,1799514083,'{"type":"Answer","branch":"d402b7c2","action":"prepare","refusal":""}');
INSERT INTO "transaction_events" VALUES('xa-decided',0,1799514083,'null');
INSERT INTO "transaction_events" VALUES('xa-decided',1,1799514083,'{"type":"Enlist","branch":"7df00d28","method":"xa.Stock/take","note":""}');
INSERT INTO "transaction_events" VALUES('xa-decided',2,1799514083,'{"type":"Decide","commit":true}');
CREATE TABLE transactions (
        gid VARCHAR(100) PRIMARY KEY, is_over INTEGER NOT NULL, written_at BIGINT NOT NULL, state TEXT NOT NULL
    );
INSERT INTO "transactions" VALUES('tcc-open',0,1799514083,'{"gid":"tcc-open","timeout_s":3600.0,"action":"","outcome":"open","branches":[{"name":"3d28c509","method":"tcc.Stock/reserve","is_pending":false,"trouble":"","note":"","rows":[]}],"owner":"ada"}');
INSERT INTO "transactions" VALUES('saga-open',0,1799514083,'{"gid":"saga-open","timeout_s":3600.0,"action":"","outcome":"open","branches":[{"name":"a6b0458a","method":"saga.Stock/take","is_pending":false,"trouble":"","note":"","rows":[]}],"owner":"ada"}');
INSERT INTO "transactions" VALUES('at-open',0,1799514083,'{"gid":"at-open","timeout_s":3600.0,"action":"","outcome":"open","branches":[{"name":"88ea0597","method":"at.Stock/take","is_pending":false,"trouble":"","note":"","rows":["stock.stock [\"at-open\"]"]}],"owner":"ada"}');
INSERT INTO "transactions" VALUES('tcc-decided',0,1799514083,'{"gid":"tcc-decided","timeout_s":3600.0,"action":"confirm","outcome":"committed","branches":[{"name":"209026d3","method":"tcc.Stock/reserve","is_pending":true,"trouble":"","note":"","rows":[]}],"owner":"ada"}');
INSERT INTO "transactions" VALUES('2pc-decided',0,1799514083,'{"gid":"2pc-decided","timeout_s":3600.0,"action":"commit","outcome":"committed","branches":[{"name":"d402b7c2","method":"two_phase.Stock/take","is_pending":true,"trouble":"","note":"","rows":[]}],"owner":"ada"}');
INSERT INTO "transactions" VALUES('xa-decided',0,1799514083,'{"gid":"xa-decided","timeout_s":3600.0,"action":"commit","outcome":"committed","branches":[{"name":"7df00d28","method":"xa.Stock/take","is_pending":true,"trouble":"","note":"","rows":[]}],"owner":"ada"}');
CREATE INDEX unfinished ON transactions (is_over, written_at);
COMMIT;
