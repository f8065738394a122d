BEGIN TRANSACTION;
CREATE TABLE deliveries (
        id VARCHAR(100) NOT NULL, service VARCHAR(100) NOT NULL, is_half INTEGER NOT NULL, trouble TEXT NOT NULL,
        PRIMARY KEY (id, service)
    );
CREATE TABLE logs (
        name VARCHAR(20) PRIMARY KEY, id VARCHAR(100) NOT NULL, epoch BIGINT NOT NULL, writes BIGINT NOT NULL
    );
INSERT INTO "logs" VALUES('coordinator','f33ba0012dbe1d45',1,17);
CREATE TABLE messages (
        id VARCHAR(100) PRIMARY KEY, topic VARCHAR(100) NOT NULL, body TEXT NOT NULL
    );
CREATE TABLE transaction_events (
        gid VARCHAR(100) NOT NULL, number INTEGER NOT NULL, written_at BIGINT NOT NULL, event TEXT NOT NULL,
        PRIMARY KEY (gid, number)
    );
INSERT INTO "transaction_events" VALUES('tcc-open',0,1798308825,'null');
INSERT INTO "transaction_events" VALUES('tcc-open',1,1798308825,'{"type":"Enlist","branch":"ef748c97","method":"tcc.Stock/reserve","note":""}');
INSERT INTO "transaction_events" VALUES('saga-open',0,1798308825,'null');
INSERT INTO "transaction_events" VALUES('saga-open',1,1798308825,'{"type":"Enlist","branch":"a6bf62b9","method":"saga.Stock/take","note":""}');
INSERT INTO "transaction_events" VALUES('at-open',0,1798308825,'null');
INSERT INTO "transaction_events" VALUES('at-open',1,1798308825,'{"type":"Enlist","branch":"799f59dd","method":"at.Stock/take","note":""}');
INSERT INTO "transaction_events" VALUES('at-open',2,1798308826,'{"type":"Lock","branch":"799f59dd","rows":["stock.stock [\"at-open\"]"]}');
INSERT INTO "transaction_events" VALUES('tcc-decided',0,1798308826,'null');
INSERT INTO "transaction_events" VALUES('tcc-decided',1,1798308826,'{"type":"Enlist","branch":"7b35fe0b","method":"tcc.Stock/reserve","note":""}');
INSERT INTO "transaction_events" VALUES('tcc-decided',2,1798308826,'{"type":"Decide","commit":true}');
INSERT INTO "transaction_events" VALUES('2pc-decided',0,1798308826,'null');
INSERT INTO "transaction_events" VALUES('2pc-decided',1,1798308826,'{"type":"Enlist","branch":"fdd80900","method":"two_phase.Stock/take","note":""}');
INSERT INTO "transaction_events" VALUES('2pc-decided',2,1798308826,'{"type":"Decide","commit":true}');
INSERT INTO "transaction_events" VALUES('2pc-decided',3,1798308826,'{"type":"Answer","branch":"fdd80900","action":"prepare","refusal":""}');
INSERT INTO "transaction_events" VALUES('xa-decided',0,1798308826,'null');
INSERT INTO "transaction_events" VALUES('xa-decided',1,1798308826,'{"type":"Enlist","branch":"ca4123c2","method":"xa.Stock/take","note":""}');
INSERT INTO "transaction_events" VALUES('xa-decided',2,1798308826,'{"type":"Decide","commit":true}');
CREATE TABLE transactions (
        gid VARCHAR(100) PRIMARY KEY, is_over INTEGER NOT NULL, written_at BIGINT NOT NULL, state TEXT NOT NULL
    );
INSERT INTO "transactions" VALUES('tcc-open',0,1798308825,'{"gid":"tcc-open","timeout_s":3600.0,"action":"","outcome":"open","branches":[{"name":"ef748c97","method":"tcc.Stock/reserve","is_pending":false,"trouble":"","note":"","rows":[]}],"owner":"ada"}');
INSERT INTO "transactions" VALUES('saga-open',0,1798308825,'{"gid":"saga-open","timeout_s":3600.0,"action":"","outcome":"open","branches":[{"name":"a6bf62b9","method":"saga.Stock/take","is_pending":false,"trouble":"","note":"","rows":[]}],"owner":"ada"}');
INSERT INTO "transactions" VALUES('at-open',0,1798308826,'{"gid":"at-open","timeout_s":3600.0,"action":"","outcome":"open","branches":[{"name":"799f59dd","method":"at.Stock/take","is_pending":false,"trouble":"","note":"","rows":["stock.stock [\"at-open\"]"]}],"owner":"ada"}');
INSERT INTO "transactions" VALUES('tcc-decided',0,1798308826,'{"gid":"tcc-decided","timeout_s":3600.0,"action":"confirm","outcome":"committed","branches":[{"name":"7b35fe0b","method":"tcc.Stock/reserve","is_pending":true,"trouble":"","note":"","rows":[]}],"owner":"ada"}');
INSERT INTO "transactions" VALUES('2pc-decided',0,1798308826,'{"gid":"2pc-decided","timeout_s":3600.0,"action":"commit","outcome":"committed","branches":[{"name":"fdd80900","method":"two_phase.Stock/take","is_pending":true,"trouble":"","note":"","rows":[]}],"owner":"ada"}');
INSERT INTO "transactions" VALUES('xa-decided',0,1798308826,'{"gid":"xa-decided","timeout_s":3600.0,"action":"commit","outcome":"committed","branches":[{"name":"ca4123c2","method":"xa.Stock/take","is_pending":true,"trouble":"","note":"","rows":[]}],"owner":"ada"}');
CREATE INDEX unfinished ON transactions (is_over, written_at);
COMMIT;
