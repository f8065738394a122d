"""Protobuf field numbers, maintained by `rpcfw gen --lang proto`. Commit this file."""

# fmt: off
LOCK = {
    "format": 2,
    "numbers": {
        "Event": {
            "int64 sold": 1,
        },
        "Event#2": {
            "int64 stocked": 1,
        },
        "Item": {
            "int64 count": 1,
            "int64 price": 2,
        },
        "Item#2": {
            "int64 price": 1,
            "int64 count": 2,
        },
        "Status": {
            "'open'": 1,
            "'done'": 2,
        },
        "Status#2": {
            "'done'": 1,
            "'open'": 2,
        },
        "depot.Depot/report request": {
            "union event": 1,
        },
        "depot.Depot/report request.event": {
            "Event event_value": 1,
            "Event#2 event_value_2": 2,
        },
        "depot.Depot/sell request": {
            "Item item": 1,
            "Status status": 2,
        },
        "depot.Depot/stock request": {
            "Item#2 item": 1,
            "Status#2 status": 2,
        },
    },
    "uses": {
        "depot.Depot/report request.event": [
            "Event",
            "Event#2",
        ],
        "depot.Depot/report request.event Event with type='sold'": ["event_value"],
        "depot.Depot/report request.event Event with type='stocked'": ["event_value_2"],
        "depot.Depot/report request.event.event_value": ["Event"],
        "depot.Depot/report request.event.event_value_2": ["Event#2"],
        "depot.Depot/sell request.item": ["Item"],
        "depot.Depot/sell request.status": ["Status"],
        "depot.Depot/stock request.item": ["Item#2"],
        "depot.Depot/stock request.status": ["Status#2"],
        "methods": [
            "depot.Depot/report",
            "depot.Depot/sell",
            "depot.Depot/stock",
        ],
    },
}
