"""Protobuf field numbers, maintained by `rpcfw gen --lang proto`. Commit this file."""

# fmt: off
LOCK = {
    "format": 1,
    "numbers": {
        "Delivery": {
            "string sku": 1,
            "int64 amount": 2,
        },
        "Product": {
            "string sku": 1,
            "int64 stock": 2,
        },
        "UnknownProduct": {
            "string sku": 1,
        },
        "shop.Warehouse/get_product request": {
            "string sku": 1,
        },
        "shop.Warehouse/restock request": {
            "Delivery deliveries": 1,
        },
    },
    "uses": {
        "methods": [
            "shop.Warehouse/get_product",
            "shop.Warehouse/list_products",
            "shop.Warehouse/restock",
        ],
        "shop.Warehouse/get_product errors": ["UnknownProduct"],
        "shop.Warehouse/get_product response": ["Product"],
        "shop.Warehouse/list_products response": ["Product"],
        "shop.Warehouse/restock request.deliveries": ["Delivery"],
        "shop.Warehouse/restock response": ["Product"],
    },
}
