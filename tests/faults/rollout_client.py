"""A client of `tests.faults.rollout`. It also runs on the old release, so it can only use that release's API.

    python rollout_client.py GRPC_ADDRESS,... MEMBER_URL,...

It makes every kind of call until SIGTERM, and records the start and the outcome of each. It never repeats a call.
"""

import asyncio
import functools
import logging
import os
import random
import signal
import sys
import uuid
from collections.abc import Awaitable, Callable

import grpc
from google.protobuf.wrappers_pb2 import StringValue
from rollout_services import Declined, Ledger, Office, Transfers, record

import rpcfw
from rpcfw import transactions as tx

Call = Callable[[str], Awaitable[object]]


async def attempt(kind: str, call: Call) -> None:
    token = uuid.uuid4().hex
    note = functools.partial(record, "calls", token=token, kind=kind)
    note(outcome="started")
    try:
        result = await call(token)
    except Declined:
        note(outcome="aborted", error="Declined")
    except tx.Aborted:
        note(outcome="aborted", error="Aborted")
    except tx.OutcomeUnknown:
        note(outcome="raised", error="OutcomeUnknown")
    except rpcfw.RpcError as error:
        note(outcome="not executed" if error.executed is False else "raised", error=str(error))
    except grpc.aio.AioRpcError as error:
        note(outcome="raised", error=f"{error.code().name}: {error.details()}")
    else:
        note(outcome="returned", result=result)


async def repeat(kind: str, call: Call, pause_s: float, stopped: asyncio.Event) -> None:
    while not stopped.is_set():
        await attempt(kind, call)
        await asyncio.sleep(random.uniform(0, 2 * pause_s))


async def order_with_grpcio(channel: grpc.aio.Channel, token: str) -> str:
    # The request and the reply each have one string, with the field number 1.
    order = channel.unary_unary("/faults.Office/Order", StringValue.SerializeToString, StringValue.FromString)
    reply = await order(StringValue(value=token), timeout=30)
    return reply.value


async def transfer(transfers: Transfers, token: str) -> int:
    cents = random.randint(1, 1000)
    await transfers.transfer(token, cents)
    return cents


async def main(offices: str, members: str) -> None:
    logging.basicConfig()
    stopped = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
    options = [("grpc.lb_policy_name", "round_robin"), ("grpc.max_reconnect_backoff_ms", 1000)]
    async with (
        rpcfw.connect(os.environ["ROLLOUT_REGISTRY"]) as native,
        rpcfw.connect(f"static://{offices}?scheme=grpc") as over_grpc,
        rpcfw.connect(*members.split(",")) as replicated,
        grpc.aio.insecure_channel(f"ipv4:{offices}", options) as channel,
        asyncio.TaskGroup() as tasks,
    ):
        calls: dict[str, tuple[Call, float]] = {
            "native": (native.stub(Office).order, 0.05),
            "native one-way": (native.stub(Office).notify, 0.08),
            "gRPC": (over_grpc.stub(Office).order, 0.05),
            "gRPC one-way": (over_grpc.stub(Office).notify, 0.08),
            "grpcio": (functools.partial(order_with_grpcio, channel), 0.05),
            "replicated": (replicated.stub(Ledger).append, 0.1),
            "saga": (functools.partial(transfer, native.stub(Transfers)), 0.2),
        }
        for kind, (call, pause_s) in [*calls.items()] * 2:
            tasks.create_task(repeat(kind, call, pause_s, stopped))
        print("calling", flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
