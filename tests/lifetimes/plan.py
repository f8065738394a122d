"""The features and endings that a seed combines."""

import dataclasses
import random

OUTCOMES = ("result", "error", "bad result", "failed commit")
"""Endings that the service chooses."""
INTERRUPTIONS = ("deadline", "cancellation", "lost connection", "shutdown", "forced shutdown")
"""Endings that happen to a call, at a random step."""
RUNNERS = ("loop", "thread", "batch", "threadbatch")
PROCESS_EVERY = 50
"""Only one in so many seeds uses a pool process, which takes as long to start as the others take to run."""


@dataclasses.dataclass(frozen=True)
class Method:
    """The declaration of the method that all callers call."""

    runner: str
    kind: str
    value: str
    dependency: str
    repeats: str


@dataclasses.dataclass(frozen=True)
class Plan:
    method: Method
    protocol: str
    policy: str
    middleware: str
    cache: str
    after_reply: bool
    length: int
    connections: int
    threads: int
    stalls: bool
    endings: tuple[tuple[str, str], ...]
    """The outcome and the interruption of each caller."""

    def features(self):
        """Return the plan's settings, other than its endings, as `name=value`."""
        settings = vars(self.method) | vars(self)
        return [f"{name}={value}" for name, value in settings.items() if name not in ("method", "endings")]


def plan_of(seed):
    rng = random.Random(seed)

    def pick(*choices, unless=False):
        return choices[0] if unless else rng.choice(choices)

    in_process = seed % PROCESS_EVERY == PROCESS_EVERY - 1
    protocol = pick("native", "native", "native", "grpc", "http")
    policy = pick("none", "none", "retry", "retry", "hedge", "forking", "failback", unless=protocol == "http")
    kinds = {"hedge": ["unary"], "forking": ["unary"], "failback": ["void", "oneway"]}
    kind = pick(*kinds.get(policy, ["unary", "unary", "unary", "stream", "stream", "oneway"]))
    has_references = protocol == "native" and not in_process and policy != "failback"
    value = pick("array", "array", "list", "record", *["reference"] * 3 * has_references)
    dependency = pick("none", "async", "async", "sync", "none", unless=in_process)
    repeats = pick("idempotent", "once", unless=policy in ("hedge", "forking"))
    outcomes = ["result"] * 4 + ["error"]
    outcomes += ["bad result"] * (kind in ("unary", "stream")) + ["failed commit"] * (dependency != "none")
    interruptions = ["none", "none", *rng.sample(INTERRUPTIONS, pick(0, 1, 1, 2, 2))]
    # A process that waits for its stream to be read looks busy, so nothing may block that stream.
    must_flow = in_process and kind == "stream"
    runner = "process" if in_process else pick(*RUNNERS)
    if runner == "thread" and value == "list" and seed % 3:
        value = "table"
    return Plan(
        Method(runner, kind, value, dependency, repeats),
        protocol,
        policy,
        middleware=pick("none", "none", "awaits", "edits", unless=must_flow),
        cache=pick("none", "none", "keys", "duplicates", unless=kind in ("stream", "oneway")),
        after_reply=pick(False, True, unless=in_process),
        length=pick(4, 3_000, 10_000, 50_000, unless=value != "array" or protocol == "http" or must_flow),
        connections=pick(1, 2, unless=protocol == "http"),
        threads=pick(1, 2, 8),
        stalls=pick(False, False, True, unless=must_flow),
        endings=tuple((pick(*outcomes), pick(*interruptions)) for _ in range(rng.randint(2, 5))),
    )
