"""Generates a module that declares one thing about one method, in one place."""

import dataclasses
import textwrap

PRELUDE = """
import abc, asyncio, functools, inspect, os, threading
from typing import Annotated, Protocol
import msgspec, pydantic, rpcfw, rpcfw.grpc, rpcfw.http, rpcfw.mcp, rpcfw.raft
from rpcfw import transactions as tx
from rpcfw.auth import public, requires

calls = []

class Gone(rpcfw.ServiceError, code=rpcfw.Code.NOT_FOUND):
    amount: int

class Audited(rpcfw.Marker, middleware="Audit()"): ...

async def deny():
    raise rpcfw.RpcError(rpcfw.Code.PERMISSION_DENIED, "denied")

async def positive(amount: int):
    if amount < 0:
        await deny()

def hiding(function):
    async def wrapper(*arguments, **keywords):
        return await function(*arguments, **keywords)
    def sync_wrapper(*arguments, **keywords):
        return function(*arguments, **keywords)
    return wrapper if inspect.iscoroutinefunction(function) else sync_wrapper

def wrapping(function):
    return functools.wraps(function)(hiding(function))
"""

PLACEMENTS = {  # the classes, in which DECLARED is the method with the declaration
    "concrete": "@rpcfw.service\nclass Api:\nDECLARED\nOTHER\nService = Api",
    "protocol": "@rpcfw.service\nclass Api(Protocol):\nABSTRACT\nOTHER\nclass Service(Api):\nPLAIN",
    "abstract base": "@rpcfw.service\nclass Api(abc.ABC):\nABSTRACT\nOTHER\nclass Service(Api):\nPLAIN",
    "base of a service": (
        "class Base(abc.ABC):\nABSTRACT\n@rpcfw.service\nclass Api(Base):\nPLAIN\nOTHER\nService = Api"
    ),
    "skeleton": (
        "@rpcfw.service\nclass Api(Protocol):\nABSTRACT\nOTHER\n"
        "class Service(rpcfw.Skeleton):\n    service = rpcfw.spec_of(Api)\nPLAIN\nOTHER"
    ),
    "both": "@rpcfw.service\nclass Api(Protocol):\nABSTRACT\nOTHER\nclass Service(Api):\nDECLARED",
    "implementation": "INTERFACE\nclass Service(Api):\nDECLARED",
    "mixin": "INTERFACE\nclass Mixin:\nDECLARED\nclass Service(Mixin, Api): ...",
    "under wrapping": "INTERFACE\nclass Service(Api):\n    @wrapping\nDECLARED",
    "under hiding": "INTERFACE\nclass Service(Api):\n    @hiding\nDECLARED",
    "over wrapping": "INTERFACE\nclass Service(Api):\nDECLARED",
    "over hiding": "INTERFACE\nclass Service(Api):\nDECLARED",
}


@dataclasses.dataclass(frozen=True)
class Method:
    """The source of the method `run`. The first two fields hold the declaration."""

    decorator: str = ""
    parameters: str = "amount: int"
    body: str = "return 'ran'"
    result: str = "str"
    keyword: str = "async def"

    def text(self, inner=""):
        head = f"{self.keyword} run(self, {self.parameters}) -> {self.result}"
        lines = f"{self.decorator}\n{inner}\n{head}:\n    {self.body}"
        return textwrap.indent(lines, "    ")

    def source(self, placement):
        plain = dataclasses.replace(self, decorator="", parameters="amount: int")
        parts = {
            "INTERFACE": "@rpcfw.service\nclass Api(Protocol):\nEMPTY\nOTHER",
            "EMPTY": dataclasses.replace(plain, body="...").text(),
            "ABSTRACT": dataclasses.replace(self, body="...").text(
                "@abc.abstractmethod" * ("base" in placement)
            ),
            "DECLARED": self.text(f"@{placement[5:]}" * placement.startswith("over ")),
            "PLAIN": plain.text(),
            "OTHER": "    async def other(self) -> int:\n        return 1",
        }
        text = PLACEMENTS[placement]
        for name, part in parts.items():
            text = text.replace(name, part)
        return PRELUDE + text
