"""A provider or a consumer built with Apache Dubbo for Python: `dubbo_peer.py REGISTRY consumer|PORT`.

It runs in its own process, because Dubbo's threads cannot be stopped. Every message has one string in field 1.
"""

import json
import os
import sys

import dubbo
from dubbo.configs import ReferenceConfig, RegistryConfig, ServiceConfig
from dubbo.proxy.handlers import RpcMethodHandler, RpcServiceHandler
from google.protobuf.wrappers_pb2 import StringValue

SERVICE = "demo.Greeter"


def encode(text: str) -> bytes:
    return StringValue(value=text).SerializeToString()


def decode(data: bytes) -> str:
    return StringValue.FromString(data).value


def hello(name: str) -> str:
    return f"Dubbo greets {name}"


def spell(requests):
    yield from requests.read()


def provide(framework, port):
    methods = [
        RpcMethodHandler.unary(hello, "Hello", decode, encode),
        RpcMethodHandler.server_stream(spell, "Spell", decode, encode),
    ]
    framework.create_server(ServiceConfig(RpcServiceHandler(SERVICE, methods), "127.0.0.1", port)).start()
    print("RESULT", json.dumps("serving"), flush=True)
    sys.stdin.read()


def consume(framework):
    client = framework.create_client(ReferenceConfig("tri", SERVICE))
    greeting = client.unary("Hello", encode, decode)("Ada")
    letters = list(client.server_stream("Spell", encode, decode)("Ada"))
    print("RESULT", json.dumps([greeting, letters]), flush=True)


if __name__ == "__main__":
    registry, role = sys.argv[1:]
    framework = dubbo.Dubbo(registry_config=RegistryConfig.from_url(registry))
    if role == "consumer":
        consume(framework)
    else:
        provide(framework, int(role))
    os._exit(0)
