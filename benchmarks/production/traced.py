"""The production call in rpcfw, with 1% of the calls traced on both sides."""

from __future__ import annotations

from benchmarks.ours.observed import tracer_provider
from benchmarks.production.on_rpcfw import calling, serving
from benchmarks.production.subject import ProductionSubject
from rpcfw.telemetry import Tracing

_PROVIDER = tracer_provider()

SUBJECT = ProductionSubject(
    lambda: serving([Tracing(_PROVIDER, sample_ratio=0.01)]),
    lambda address, token: calling(address, token, observers=[Tracing(_PROVIDER, sample_ratio=0.01)]),
)
