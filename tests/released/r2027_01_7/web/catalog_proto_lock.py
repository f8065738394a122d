"""Protobuf field numbers, maintained by `rpcfw gen --lang proto`. Commit this file."""

# fmt: off
LOCK = {
    "format": 2,
    "numbers": {
        "Badge": {
            "Employee holder": 1,
            "string pin": 2,
        },
        "Book[Link]": {
            "repeated Page[Link] pages": 1,
        },
        "ByCard": {
            "enum kind": 1,
            "string number": 2,
            "string expires": 3,
        },
        "ByCard.kind": {
            "'card'": 1,
        },
        "ByVoucher": {
            "enum kind": 1,
            "string worth": 2,
        },
        "ByVoucher.kind": {
            "'voucher'": 1,
        },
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
        "Count": {
            "int64 left": 1,
            "double share": 2,
            "string note": 3,
            "bool is_final": 4,
        },
        "Credentials": {
            "string password": 1,
            "string token": 2,
        },
        "Declined": {
            "string limit": 1,
            "ByCard payment": 2,
            "string pin": 3,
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
        "Employee": {
            "string name": 1,
            "int64 id": 2,
            "int64 salary": 3,
        },
        "File": {
            "string filename": 1,
            "string content_type": 2,
            "bytes data": 3,
        },
        "Invoice": {
            "string total": 1,
            "Timestamp issued_at": 2,
            "Timestamp due_at": 3,
            "repeated union payments": 4,
            "map string to string rates": 5,
            "string memo": 6,
            "int64 reminders": 7,
        },
        "Invoice.payments[]": {
            "ByCard by_card_value": 1,
            "ByVoucher by_voucher_value": 2,
        },
        "Labels": {
            "string name": 1,
            "int64 rank": 2,
        },
        "Line": {
            "string price": 1,
            "string shelf": 2,
            "string sku": 3,
            "Color color": 4,
            "int64 amount": 5,
        },
        "Link": {
            "string body": 1,
            "int64 clicks": 2,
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
        "Page[Link]": {
            "repeated Link items": 1,
        },
        "Paid": {
            "string amount": 1,
            "Timestamp at": 2,
        },
        "Parcel": {
            "enum carrier": 1,
            "string weight_kg": 2,
            "int64 pieces": 3,
        },
        "Parcel.carrier": {
            "'post'": 1,
        },
        "Post": {
            "repeated union parts": 1,
            "union author": 2,
            "union marks": 3,
        },
        "Post.author": {
            "string str_value": 1,
            "string uuid_value": 2,
        },
        "Post.marks": {
            "list list_int_value": 1,
            "list list_str_value": 2,
        },
        "Post.marks.list_int_value": {
            "repeated int64 values": 1,
        },
        "Post.marks.list_str_value": {
            "repeated string values": 1,
        },
        "Post.parts[]": {
            "Text text_value": 1,
            "Link link_value": 2,
        },
        "Priority": {
            "1": 1,
            "2": 2,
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
        "Receipt": {
            "string code": 1,
            "string shop": 2,
            "string note": 3,
            "repeated union events": 4,
        },
        "Receipt.events[]": {
            "Paid paid_value": 1,
            "Refunded refunded_value": 2,
        },
        "Refunded": {
            "string reason": 1,
        },
        "Status": {
            "int64 code": 1,
            "string note": 2,
        },
        "Status#2": {
            "string note": 1,
            "int64 code": 2,
        },
        "Survey": {
            "repeated int64 scores": 1,
            "map string to string answers": 2,
        },
        "Text": {
            "string body": 1,
        },
        "Transfer": {
            "string iban": 1,
        },
        "shop.Catalog/add_photo request": {
            "string title": 1,
            "File file": 2,
        },
        "shop.Catalog/add_photo response": {
            "string value": 1,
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
        "shop.Catalog/book request": {
            "string at": 1,
        },
        "shop.Catalog/book response": {
            "string value": 1,
        },
        "shop.Catalog/charge request": {
            "string amount": 1,
        },
        "shop.Catalog/download request": {
            "string name": 1,
        },
        "shop.Catalog/download response": {
            "bytes value": 1,
        },
        "shop.Catalog/draft request": {
            "string total": 1,
        },
        "shop.Catalog/escalate request": {
            "Priority priority": 1,
            "bool notify": 2,
        },
        "shop.Catalog/escalate response": {
            "Priority value": 1,
        },
        "shop.Catalog/find_maker request": {
            "string name": 1,
        },
        "shop.Catalog/hire request": {
            "Badge badge": 1,
        },
        "shop.Catalog/inspect request": {
            "Invoice invoice": 1,
        },
        "shop.Catalog/inspect response": {
            "repeated string value": 1,
        },
        "shop.Catalog/invoices response": {
            "repeated Invoice value": 1,
        },
        "shop.Catalog/line request": {
            "string sku": 1,
            "int64 amount": 2,
            "Color color": 3,
        },
        "shop.Catalog/place request": {
            "Order order": 1,
        },
        "shop.Catalog/recount request": {
            "Count count": 1,
            "int64 shelf": 2,
        },
        "shop.Catalog/relabel request": {
            "Labels labels": 1,
        },
        "shop.Catalog/remove request": {
            "int64 number": 1,
        },
        "shop.Catalog/report request": {
            "repeated int64 numbers": 1,
        },
        "shop.Catalog/report response": {
            "string value": 1,
        },
        "shop.Catalog/repost request": {
            "Post post": 1,
        },
        "shop.Catalog/reprint request": {
            "Book[Link] book": 1,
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
        "shop.Catalog/review request": {
            "int64 stars": 1,
            "string price": 2,
            "string text": 3,
        },
        "shop.Catalog/review response": {
            "string value": 1,
        },
        "shop.Catalog/rotate request": {
            "Credentials credentials": 1,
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
        "shop.Catalog/ship request": {
            "repeated Parcel parcels": 1,
        },
        "shop.Catalog/ship response": {
            "repeated Parcel value": 1,
        },
        "shop.Catalog/shout request": {
            "string text": 1,
        },
        "shop.Catalog/shout response": {
            "string value": 1,
        },
        "shop.Catalog/stamp request": {
            "Receipt receipt": 1,
        },
        "shop.Catalog/tags response": {
            "repeated string value": 1,
        },
        "shop.Catalog/tally request": {
            "Survey survey": 1,
        },
        "shop.Catalog/total request": {
            "int64 start": 1,
            "Line lines": 2,
        },
        "shop.Catalog/total response": {
            "string value": 1,
        },
        "shop.Catalog/track request": {
            "Status payment": 1,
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
        "Badge.holder": ["Employee"],
        "Book[Link].pages[]": ["Page[Link]"],
        "Declined.payment": ["ByCard"],
        "Invoice.payments[]": [
            "ByCard",
            "ByVoucher",
        ],
        "Invoice.payments[].by_card_value": ["ByCard"],
        "Invoice.payments[].by_voucher_value": ["ByVoucher"],
        "Line.color": ["Color"],
        "Order.lines[]": ["Line"],
        "Order.payment": [
            "Card",
            "Transfer",
        ],
        "Order.payment.card_value": ["Card"],
        "Order.payment.transfer_value": ["Transfer"],
        "Page[Link].items[]": ["Link"],
        "Post.parts[]": [
            "Link",
            "Text",
        ],
        "Post.parts[].link_value": ["Link"],
        "Post.parts[].text_value": ["Text"],
        "Product.color": ["Color"],
        "Product.maker": ["Maker"],
        "Receipt.events[]": [
            "Paid",
            "Refunded",
        ],
        "Receipt.events[].paid_value": ["Paid"],
        "Receipt.events[].refunded_value": ["Refunded"],
        "methods": [
            "shop.Catalog/add_photo",
            "shop.Catalog/adopt",
            "shop.Catalog/ask_supplier",
            "shop.Catalog/book",
            "shop.Catalog/charge",
            "shop.Catalog/download",
            "shop.Catalog/draft",
            "shop.Catalog/escalate",
            "shop.Catalog/feed",
            "shop.Catalog/find_maker",
            "shop.Catalog/hire",
            "shop.Catalog/home",
            "shop.Catalog/inspect",
            "shop.Catalog/invoices",
            "shop.Catalog/last_change",
            "shop.Catalog/line",
            "shop.Catalog/place",
            "shop.Catalog/present_changes",
            "shop.Catalog/recount",
            "shop.Catalog/relabel",
            "shop.Catalog/remove",
            "shop.Catalog/report",
            "shop.Catalog/repost",
            "shop.Catalog/reprint",
            "shop.Catalog/reserve",
            "shop.Catalog/restock",
            "shop.Catalog/review",
            "shop.Catalog/rotate",
            "shop.Catalog/save",
            "shop.Catalog/search",
            "shop.Catalog/set_changes",
            "shop.Catalog/set_fields",
            "shop.Catalog/ship",
            "shop.Catalog/shout",
            "shop.Catalog/stamp",
            "shop.Catalog/tags",
            "shop.Catalog/tally",
            "shop.Catalog/total",
            "shop.Catalog/track",
            "shop.Catalog/upload",
            "shop.Catalog/watch",
        ],
        "shop.Catalog/add_photo request.file": ["File"],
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
        "shop.Catalog/charge errors": ["Declined"],
        "shop.Catalog/draft response": ["Invoice"],
        "shop.Catalog/escalate request.priority": ["Priority"],
        "shop.Catalog/escalate response.value": ["Priority"],
        "shop.Catalog/feed response": ["Line"],
        "shop.Catalog/hire request.badge": ["Badge"],
        "shop.Catalog/hire response": ["Badge"],
        "shop.Catalog/inspect request.invoice": ["Invoice"],
        "shop.Catalog/invoices response.value[]": ["Invoice"],
        "shop.Catalog/last_change response": ["Change"],
        "shop.Catalog/line request.color": ["Color"],
        "shop.Catalog/line response": ["Line"],
        "shop.Catalog/place request.order": ["Order"],
        "shop.Catalog/place response": ["Order"],
        "shop.Catalog/present_changes response": ["Change"],
        "shop.Catalog/recount request.count": ["Count"],
        "shop.Catalog/recount response": ["Count"],
        "shop.Catalog/relabel request.labels": ["Labels"],
        "shop.Catalog/relabel response": ["Labels"],
        "shop.Catalog/repost request.post": ["Post"],
        "shop.Catalog/repost response": ["Post"],
        "shop.Catalog/reprint request.book": ["Book[Link]"],
        "shop.Catalog/reprint response": ["Book[Link]"],
        "shop.Catalog/reserve errors": [
            "Discontinued",
            "OutOfStock",
        ],
        "shop.Catalog/restock request.products": ["Product"],
        "shop.Catalog/restock response": ["Product"],
        "shop.Catalog/rotate request.credentials": ["Credentials"],
        "shop.Catalog/rotate response": ["Credentials"],
        "shop.Catalog/save request.product": ["Product"],
        "shop.Catalog/save response": ["Product"],
        "shop.Catalog/set_changes response": ["Change"],
        "shop.Catalog/set_fields request.change": ["Change"],
        "shop.Catalog/ship request.parcels[]": ["Parcel"],
        "shop.Catalog/ship response.value[]": ["Parcel"],
        "shop.Catalog/stamp request.receipt": ["Receipt"],
        "shop.Catalog/stamp response": ["Receipt"],
        "shop.Catalog/tally request.survey": ["Survey"],
        "shop.Catalog/tally response": ["Survey"],
        "shop.Catalog/total request.lines": ["Line"],
        "shop.Catalog/track request.payment": ["Status"],
        "shop.Catalog/track response": ["Status#2"],
        "shop.Catalog/watch errors": ["OutOfStock"],
        "shop.Catalog/watch response": ["Line"],
        "Invoice.payments[] ByCard from catalog": ["by_card_value"],
        "Invoice.payments[] ByCard with kind='card'": ["by_card_value"],
        "Invoice.payments[] ByVoucher from catalog": ["by_voucher_value"],
        "Invoice.payments[] ByVoucher with kind='voucher'": ["by_voucher_value"],
        "Order.payment Card from catalog": ["card_value"],
        "Order.payment Transfer from catalog": ["transfer_value"],
        "Receipt.events[] Paid from catalog": ["paid_value"],
        "Receipt.events[] Paid with type='Paid'": ["paid_value"],
        "Receipt.events[] Refunded from catalog": ["refunded_value"],
        "Receipt.events[] Refunded with type='refund'": ["refunded_value"],
        "shop.Catalog/adopt request.pet Cat from catalog": ["cat_value"],
        "shop.Catalog/adopt request.pet Cat with kind='cat'": ["cat_value"],
        "shop.Catalog/adopt request.pet Dog from catalog": ["dog_value"],
        "shop.Catalog/adopt request.pet Dog with kind='dog'": ["dog_value"],
        "shop.Catalog/adopt response.value Cat from catalog": ["cat_value"],
        "shop.Catalog/adopt response.value Cat with kind='cat'": ["cat_value"],
        "shop.Catalog/adopt response.value Dog from catalog": ["dog_value"],
        "shop.Catalog/adopt response.value Dog with kind='dog'": ["dog_value"],
    },
}
