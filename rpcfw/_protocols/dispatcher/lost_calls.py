"""Logs the one-way calls that were rejected or did not finish, because no caller receives their errors.

An error's message can contain argument values or a token, so the log only has a fixed description of its code.
"""

from rpcfw._core.failures.details import UNKNOWN_ARGUMENT
from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.repeats import counting_repeats
from rpcfw.errors import Code, RpcError

logger = get_logger("rpcfw")

_REASONS = {
    Code.UNAUTHENTICATED: "its credentials are missing, invalid or expired",
    Code.PERMISSION_DENIED: "its caller lacks permission",
    Code.INVALID_ARGUMENT: "its arguments or metadata are invalid",
    Code.UNIMPLEMENTED: "the server does not provide it as a one-way method",
    Code.RESOURCE_EXHAUSTED: "it exceeded a limit, such as a rate or concurrency limit",
}


def version_reason(error: RpcError) -> str:
    """Describe the rejection of a request by the check between versions. Return "" for any other rejection."""
    if error.code is Code.FAILED_PRECONDITION:
        return parameter_reason(error) or "a field or an enum member differs in its client's version"
    return ""


def parameter_reason(error: BaseException) -> str:
    """Describe the rejection of an argument that the server does not know. Return "" for any other error."""
    if isinstance(error, RpcError) and UNKNOWN_ARGUMENT in error.details:
        return "it sets a parameter that this server lacks; upgrade the server first"
    return ""


def log_lost_call(path: str, code: Code, reason: str = "", *, is_known: bool = True) -> None:
    """Log a one-way call that has failed. Repeats are counted.

    Args:
        path: The method that was called.
        code: The code of the error.
        reason: A description that contains nothing from the request. The default describes the code.
        is_known: Pass False if a remote caller has chosen `path`. All such calls then count as repeats.
    """
    reason = reason or _REASONS.get(code, "it was rejected")
    kind = (
        code if code is Code.RESOURCE_EXHAUSTED else (code, reason)
    )  # the text of a limit has changing numbers
    counting_repeats(logger, (path if is_known else "", kind)).warning(
        "a one-way call of %.200s failed with %s: %s", path, code.name, reason
    )
