"""Protobuf field numbers, maintained by `rpcfw gen --lang proto`. Commit this file."""

# fmt: off
LOCK = {
    "format": 1,
    "numbers": {
        "Card": {
            "string number": 1,
        },
        "Cat": {
            "enum kind": 1,
            "int64 lives": 2,
        },
        "Cat.kind": {
            "'cat'": 1,
        },
        "Change": {
            "string display_name": 1,
            "int64 stock": 2,
            "bool is_listed": 3,
        },
        "Color": {
            "'red'": 1,
            "'green'": 2,
        },
        "Discontinued": {
            "string since": 1,
        },
        "Dog": {
            "enum kind": 1,
            "repeated string tricks": 2,
        },
        "Dog.kind": {
            "'dog'": 1,
        },
        "Line": {
            "string price": 1,
            "string shelf": 2,
            "string sku": 3,
            "Color color": 4,
            "int64 amount": 5,
        },
        "Maker": {
            "string name": 1,
            "string country": 2,
        },
        "Order": {
            "string id": 1,
            "repeated Line lines": 2,
            "union payment": 3,
            "Timestamp placed_at": 4,
            "string due": 5,
            "string opens": 6,
            "Duration keep": 7,
            "enum speed": 8,
            "double weight_kg": 9,
            "bool is_gift": 10,
            "bytes seal": 11,
            "string note": 12,
            "union retries": 13,
            "union reference": 14,
            "tuple position": 15,
            "map string to int64 labels": 16,
        },
        "Order.payment": {
            "Card card_value": 1,
            "Transfer transfer_value": 2,
        },
        "Order.position": {
            "int64 item_1": 1,
            "int64 item_2": 2,
        },
        "Order.reference": {
            "int64 int64_value": 1,
            "string string_value": 2,
        },
        "Order.retries": {
            "int64 int64_value": 1,
        },
        "Order.speed": {
            "'normal'": 1,
            "'express'": 2,
        },
        "OutOfStock": {
            "string sku": 1,
            "int64 left": 2,
        },
        "Product": {
            "string display_name": 1,
            "string price": 2,
            "Color color": 3,
            "string since": 4,
            "int64 stock": 5,
            "string summary": 6,
            "repeated string tags": 7,
            "Maker maker": 8,
        },
        "Transfer": {
            "string iban": 1,
        },
        "shop.Catalog/adopt request": {
            "union pet": 1,
        },
        "shop.Catalog/adopt request.pet": {
            "Cat cat_value": 1,
            "Dog dog_value": 2,
        },
        "shop.Catalog/adopt response": {
            "union value": 1,
        },
        "shop.Catalog/adopt response.value": {
            "Cat cat_value": 1,
            "Dog dog_value": 2,
        },
        "shop.Catalog/download request": {
            "string name": 1,
        },
        "shop.Catalog/download response": {
            "bytes value": 1,
        },
        "shop.Catalog/line request": {
            "string sku": 1,
            "int64 amount": 2,
            "Color color": 3,
        },
        "shop.Catalog/place request": {
            "Order order": 1,
        },
        "shop.Catalog/remove request": {
            "int64 number": 1,
        },
        "shop.Catalog/reserve request": {
            "string sku": 1,
        },
        "shop.Catalog/reserve response": {
            "int64 value": 1,
        },
        "shop.Catalog/restock request": {
            "Product products": 1,
        },
        "shop.Catalog/save request": {
            "int64 number": 1,
            "Product product": 2,
        },
        "shop.Catalog/search request": {
            "repeated string tags": 1,
            "string since": 2,
        },
        "shop.Catalog/search response": {
            "repeated string value": 1,
        },
        "shop.Catalog/set_fields request": {
            "int64 number": 1,
            "Change change": 2,
        },
        "shop.Catalog/set_fields response": {
            "repeated string value": 1,
        },
        "shop.Catalog/shout request": {
            "string text": 1,
        },
        "shop.Catalog/shout response": {
            "string value": 1,
        },
        "shop.Catalog/total request": {
            "int64 start": 1,
            "Line lines": 2,
        },
        "shop.Catalog/total response": {
            "string value": 1,
        },
        "shop.Catalog/upload request": {
            "string name": 1,
            "bytes chunks": 2,
        },
        "shop.Catalog/upload response": {
            "string value": 1,
        },
        "shop.Catalog/watch request": {
            "int64 count": 1,
            "bool fail": 2,
        },
    },
    "uses": {
        "Line.color": ["Color"],
        "Order.lines[]": ["Line"],
        "Order.payment": [
            "Card",
            "Transfer",
        ],
        "Order.payment.card_value": ["Card"],
        "Order.payment.transfer_value": ["Transfer"],
        "Product.color": ["Color"],
        "Product.maker": ["Maker"],
        "methods": [
            "shop.Catalog/adopt",
            "shop.Catalog/download",
            "shop.Catalog/last_change",
            "shop.Catalog/line",
            "shop.Catalog/place",
            "shop.Catalog/remove",
            "shop.Catalog/reserve",
            "shop.Catalog/restock",
            "shop.Catalog/save",
            "shop.Catalog/search",
            "shop.Catalog/set_fields",
            "shop.Catalog/shout",
            "shop.Catalog/total",
            "shop.Catalog/upload",
            "shop.Catalog/watch",
        ],
        "shop.Catalog/adopt request.pet": [
            "Cat",
            "Dog",
        ],
        "shop.Catalog/adopt request.pet.cat_value": ["Cat"],
        "shop.Catalog/adopt request.pet.dog_value": ["Dog"],
        "shop.Catalog/adopt response.value": [
            "Cat",
            "Dog",
        ],
        "shop.Catalog/adopt response.value.cat_value": ["Cat"],
        "shop.Catalog/adopt response.value.dog_value": ["Dog"],
        "shop.Catalog/last_change response": ["Change"],
        "shop.Catalog/line request.color": ["Color"],
        "shop.Catalog/line response": ["Line"],
        "shop.Catalog/place request.order": ["Order"],
        "shop.Catalog/place response": ["Order"],
        "shop.Catalog/reserve errors": [
            "Discontinued",
            "OutOfStock",
        ],
        "shop.Catalog/restock request.products": ["Product"],
        "shop.Catalog/restock response": ["Product"],
        "shop.Catalog/save request.product": ["Product"],
        "shop.Catalog/save response": ["Product"],
        "shop.Catalog/set_fields request.change": ["Change"],
        "shop.Catalog/total request.lines": ["Line"],
        "shop.Catalog/watch errors": ["OutOfStock"],
        "shop.Catalog/watch response": ["Line"],
    },
}
