"""Protobuf field numbers, maintained by `rpcfw gen --lang proto`. Commit this file."""

# fmt: off
LOCK = {
    "format": 1,
    "numbers": {
        "Credentials": {
            "string email": 1,
            "string password": 2,
        },
        "NewUser": {
            "string email": 1,
            "string password": 2,
            "string username": 3,
        },
        "OneProfile": {
            "Profile profile": 1,
        },
        "OneUser": {
            "User user": 1,
        },
        "Profile": {
            "string username": 1,
            "string bio": 2,
            "string image": 3,
            "bool following": 4,
        },
        "User": {
            "string username": 1,
            "string bio": 2,
            "string image": 3,
            "string email": 4,
            "string token": 5,
        },
        "UserChanges": {
            "string email": 1,
            "string password": 2,
            "string username": 3,
            "string bio": 4,
            "string image": 5,
        },
        "conduit.Users/follow request": {
            "string username": 1,
        },
        "conduit.Users/login request": {
            "Credentials user": 1,
        },
        "conduit.Users/profile request": {
            "string username": 1,
        },
        "conduit.Users/register request": {
            "NewUser user": 1,
        },
        "conduit.Users/unfollow request": {
            "string username": 1,
        },
        "conduit.Users/update request": {
            "UserChanges user": 1,
        },
    },
    "uses": {
        "OneProfile.profile": ["Profile"],
        "OneUser.user": ["User"],
        "conduit.Users/current response": ["OneUser"],
        "conduit.Users/follow response": ["OneProfile"],
        "conduit.Users/login request.user": ["Credentials"],
        "conduit.Users/login response": ["OneUser"],
        "conduit.Users/profile response": ["OneProfile"],
        "conduit.Users/register request.user": ["NewUser"],
        "conduit.Users/register response": ["OneUser"],
        "conduit.Users/unfollow response": ["OneProfile"],
        "conduit.Users/update request.user": ["UserChanges"],
        "conduit.Users/update response": ["OneUser"],
        "methods": [
            "conduit.Users/current",
            "conduit.Users/follow",
            "conduit.Users/login",
            "conduit.Users/profile",
            "conduit.Users/register",
            "conduit.Users/unfollow",
            "conduit.Users/update",
        ],
    },
}
