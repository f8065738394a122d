"""Run a server with all three Paxos roles.

``python -m examples.consensus.paxos.server NAME FOLDER n1=tcp://... n2=tcp://...``
"""

import argparse
import asyncio
import contextlib
import random
import sys
from collections.abc import AsyncIterator, Mapping
from pathlib import Path

import rpcfw
from examples.background import background
from examples.consensus.paxos.acceptor_service import DurableAcceptor
from examples.consensus.paxos.admission import Admission
from examples.consensus.paxos.contract import (
    AcceptorService,
    AdmissionService,
    LearnerService,
    ProposerService,
)
from examples.consensus.paxos.files import DiskFolder, Folder
from examples.consensus.paxos.journal import Journal
from examples.consensus.paxos.learner_service import FollowingLearner
from examples.consensus.paxos.proposer_service import DistinguishedProposer

ANSWER_S = 1.0
"""A server that takes longer than this to respond is presumed dead."""
OPTIONS = rpcfw.ConnectionOptions(
    attempt_s=0.3,  # connections to a powered-off host hang instead of being refused
    first_backoff_s=0.05,  # reconnect quickly when a server recovers
    max_backoff_s=0.2,
)


@contextlib.asynccontextmanager
async def serving(
    name: str, endpoints: Mapping[str, str], folder: Folder, rng: random.Random, listen: str | None = None
) -> AsyncIterator[rpcfw.Server]:
    """Run one of the servers in `endpoints`. A fatal error, such as a disk failure or a lost journal, aborts the block.

    Args:
        folder: a directory used only for the journal.
        listen: the address to listen on. Defaults to the server's endpoint.
    """
    async with contextlib.AsyncExitStack() as stack:
        journal = stack.enter_context(contextlib.closing(Journal(folder)))
        clients = {
            other: await stack.enter_async_context(
                rpcfw.connect(endpoint, timeout_s=ANSWER_S, retry=None, options=OPTIONS)
            )
            for other, endpoint in endpoints.items()
            if other != name
        }
        start = await stack.enter_async_context(background())
        admission = Admission(journal)
        acceptor = DurableAcceptor(name, journal, admission.granted)
        acceptors = {other: client.stub(AcceptorService) for other, client in clients.items()}
        learner = FollowingLearner(
            {other: client.stub(LearnerService) for other, client in clients.items()}, journal
        )
        proposers = {other: client.stub(ProposerService) for other, client in clients.items()}
        proposer = DistinguishedProposer(
            name, {name: acceptor, **acceptors}, acceptor, learner, proposers, start, rng
        )
        async with rpcfw.serve(
            admission, acceptor, learner, proposer, listen=listen or endpoints[name], grace_s=ANSWER_S
        ) as server:
            start(admission.join({other: client.stub(AdmissionService) for other, client in clients.items()}))
            for other in clients:
                start(learner.follow(other))
            yield server


async def run(name: str, endpoints: Mapping[str, str], folder: Path) -> None:
    """Serve until the process ends."""
    async with serving(name, endpoints, DiskFolder(folder), random.Random()) as server:
        print(f"{name} serves at {server.endpoint}", flush=True)
        await server.wait_closed()


def main() -> None:
    """Read the command line and serve."""
    parser = argparse.ArgumentParser(prog="python -m examples.consensus.paxos.server", description=__doc__)
    parser.add_argument("name", help="name of this server")
    parser.add_argument("folder", type=Path, help="journal directory; each server needs its own")
    parser.add_argument("servers", nargs="+", metavar="NAME=URL", help="all servers, including this one")
    options = parser.parse_args()
    endpoints = dict(server.partition("=")[::2] for server in options.servers)
    if options.name not in endpoints:
        parser.error(f"{options.name!r} is not one of the servers {', '.join(endpoints)}")
    reason: BaseException | None = None
    try:
        for endpoint in endpoints.values():
            rpcfw.Endpoint.parse(endpoint)
        asyncio.run(run(options.name, endpoints, options.folder))
    except* KeyboardInterrupt:
        pass
    except* (OSError, RuntimeError, ValueError) as errors:
        reason = errors
    while isinstance(reason, BaseExceptionGroup):
        reason = reason.exceptions[0]
    if reason is not None:
        sys.exit(f"{options.name}: {reason}")


if __name__ == "__main__":
    main()
