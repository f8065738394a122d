"""Converts the error from decoding a request, or an item of its stream, to the error that the caller receives."""

import logging

from rpcfw._core.codec import MessageError, MessageTooLarge
from rpcfw._core.failures.public import PublicView, with_view
from rpcfw._core.failures.statuses import translated
from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.repeats import counting_repeats
from rpcfw.errors import RpcError

logger = get_logger("rpcfw")


def decoding_error(path: str, error: RpcError, cause: Exception) -> RpcError:
    """Return the error for a request that cannot be decoded, given the default error and the decoder's exception.

    A validator's crash is treated like a handler's: its text is only logged. An ``HTTPException`` keeps its status.
    """
    if isinstance(cause, MessageTooLarge):
        message = "decoding the message would use too much memory; send less data at a time, or use a stream"
        return with_view(error, PublicView(message, logging.INFO))
    if not isinstance(cause, MessageError) or cause.failure is None:
        return error
    failure = cause.failure
    chosen = translated(failure)  # a new error for an `HTTPException`; an `RpcError` counts as a crash
    if isinstance(chosen, RpcError) and chosen is not failure:
        chosen.executed = error.executed
        return chosen
    counting_repeats(logger, path, failure).error(
        "%s: %s: %s", path, cause.summary, failure, exc_info=failure
    )
    message = f"{path}: {cause.summary}; see the server's log for the traceback"
    hidden = RpcError(error.code, message, executed=error.executed)
    return with_view(hidden, PublicView("the message could not be validated"))
