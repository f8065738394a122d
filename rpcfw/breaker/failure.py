"""Which errors count as failures of a node, for breakers, balancers and ejection. What follows is decided there."""

from __future__ import annotations

from collections.abc import Callable

from rpcfw.errors import Code, Origin, RpcError, ServiceError

FailureClassifier = Callable[[BaseException | None], "bool | None"]
"""From the error of a call, or None for a result: True for a failure, False for a success, None for neither."""
Judge = FailureClassifier  # the older name

FAILURE_CODES = frozenset(
    (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.INTERNAL, Code.UNKNOWN, Code.DATA_LOSS)
)
"""Codes that count as failures of the node.

UNKNOWN stands for an undeclared exception of a handler. It may be due to a single request, but a node that has lost its
database also raises such errors, and raises them quickly, so that a balancer would prefer it. Declare errors that are
expected in ``raises=[...]``: they do not count.
"""

_NEITHER = frozenset((Code.CANCELLED, Code.RESOURCE_EXHAUSTED))
"""Codes that count neither as failures nor as successes: a cancelled call has no outcome, and a busy node works."""


def failure_codes(*codes: Code) -> FailureClassifier:
    """A classifier like `is_failure`, for which these codes are failures. Raises ValueError without any code."""
    if not codes:
        raise ValueError("failure_codes() needs at least one code, as in failure_codes(Code.UNAVAILABLE)")
    failing = frozenset(codes)
    neither = _NEITHER - failing

    def classify(error: BaseException | None) -> bool | None:
        if error is None or isinstance(error, ServiceError):
            return False
        if not isinstance(error, RpcError):
            return None  # cancelled, or an error in this process
        if error.origin is Origin.LOCAL and error.executed is False:
            return None  # it never left this process
        if error.code in failing:
            return True
        return False if error.origin is Origin.REMOTE and error.code not in neither else None

    return classify


_classify = failure_codes(*FAILURE_CODES)
_classify_with_overload = failure_codes(*FAILURE_CODES, Code.RESOURCE_EXHAUSTED)


def is_failure(error: BaseException | None) -> bool | None:
    """Whether the outcome of a call counts as a failure of its node.

    True: the codes in `FAILURE_CODES`, which include lost connections and deadlines that passed without a reply.
    False: a result, a declared error, and other codes that the node answered with, such as INVALID_ARGUMENT.
    None, for neither: calls that were cancelled or never left this process, and nodes that are too busy.
    """
    return _classify(error)


def is_failure_or_overload(error: BaseException | None) -> bool | None:
    """Like `is_failure`, but a node that is too busy (RESOURCE_EXHAUSTED) counts as failed. For `AdaptiveThrottle`."""
    return _classify_with_overload(error)
