"""The methods of a server, as protocols call them: the user's code with the middleware around it."""

from __future__ import annotations

from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Mapping, Sequence
from typing import Any

import msgspec

from rpcfw._core.call import Call, Direct, Handler, Middleware, chain, enter_call, serving
from rpcfw._core.codec import Encoded, encode_revealing
from rpcfw._core.method_codec import MethodCodec
from rpcfw._core.runtime.exits import ends_process, ordinary
from rpcfw._protocols.dispatcher.result_error import no_stream_error, result_error


class ServedMethod:
    """A method as a server serves it.

    Attributes:
        spec: what the interface says of it.
        path: its name on the wire, with its service's.
        codec: its messages, as rpcfw's own protocol sends them.
        handler: answers its calls, middleware included.
        function: the coroutine function to call, where nothing but that is to be done.
        is_plain: one message in, one message out, without streams.
        guarded: middleware stands before the handler and may refuse a call; `ServerContext.begun` tells if it did.
        written: the handler without middleware.
    """

    __slots__ = ("codec", "decode_record", "encode", "function", "guarded", "handler", "is_plain", "path",
                 "spec", "written")  # fmt: skip

    def __init__(self, codec: MethodCodec, handler: Handler, middleware: Sequence[Middleware] = ()) -> None:
        self.codec = codec
        self.guarded = bool(middleware)
        self.written = handler
        if middleware:
            handler = chain(middleware, _noting_begin(handler))
        self.handler = handler
        self.function = handler.function if isinstance(handler, Direct) else None
        self.is_plain = codec.is_plain
        self.spec = codec.spec
        self.path = codec.path
        self.decode_record = codec.arguments.decode_record
        self.encode = codec.result.encode

    def encoded(self, result: Any) -> Encoded:
        """A result as rpcfw's own protocol sends it. Raises RpcError INTERNAL where it is not what is declared."""
        try:
            return self.encode(result)
        except Exception as error:
            raise result_error(self.codec, self.written, error, result) from None

    # for protocols whose messages are plain values, as in JSON

    def arguments(
        self, values: Mapping[str, Any], stream: AsyncIterator[Any] | None = None
    ) -> tuple[Any, ...]:
        """Arguments for a call from plain values by name, converted to what is declared and checked.

        Args:
            values: dict, list, str, numbers ...; what has a default may be missing.
            stream: what the client streams, where the method takes that.

        Raises:
            MessageError: they do not fit; says which, and why.
        """
        data, plan = encode_revealing(dict(values)), self.codec.arguments
        try:
            arguments: tuple[Any, ...] = plan.decode(data)
        except Exception as error:
            raise plan.decoding_error(error, data) from None
        return self.codec.with_stream(arguments, stream)

    def plain(self, result: Any) -> Any:
        """A result as plain values. Raises RpcError INTERNAL where it is not what is declared."""
        body = self.encoded(result)
        return msgspec.msgpack.decode(body if isinstance(body, bytes) else b"".join(body))

    async def plain_items(self, result: Any) -> AsyncIterator[Any]:
        """The items of a result that is a stream, as plain values. Read it within `contextlib.aclosing`."""
        plan = self.codec.items_out
        assert plan is not None, f"{self.spec.path} does not reply with a stream"
        if not hasattr(result, "__aiter__"):
            raise no_stream_error(self.codec, self.written, result)
        try:
            async for item in result:
                try:
                    data: Any = plan.encode(item)
                except Exception as error:
                    raise result_error(self.codec, self.written, plan.encoding_error(error, item)) from None
                yield msgspec.msgpack.decode(data)
        finally:
            close = getattr(result, "aclose", None)
            if close is not None:
                await close()


class _Items:
    """What a handler streams, made for the call that it was given: a middleware may have run it in another task."""

    __slots__ = ("_call", "_items")

    def __init__(self, call: Call, items: AsyncIterable[Any]) -> None:
        self._call = call
        self._items = aiter(items)

    def __aiter__(self) -> AsyncIterator[Any]:
        return self

    def __anext__(self) -> Awaitable[Any]:
        if serving() is not self._call:
            enter_call(self._call)
        return self._items.__anext__()

    async def aclose(self) -> None:
        close = getattr(self._items, "aclose", None)
        if close is not None:
            await close()


def _noting_begin(handler: Handler) -> Handler:
    """The handler, which notes that it was reached. A call that a middleware refuses before that has not run.

    A middleware may run it in a task of its own, where `sys.exit` would end the event loop.
    """
    function = handler.function if isinstance(handler, Direct) else None

    async def begin(call: Call) -> Any:
        served = serving()
        changed = call is not served
        if changed:  # a middleware has changed the call, and the handler is to get the changed one
            if call.server_context is None and served is not None:
                call = msgspec.structs.replace(call, exchange=served.server_context)
            enter_call(call)
        context: Any = call.server_context
        if hasattr(type(context), "begun"):  # a middleware may have replaced or wrapped the `ServerContext`
            context.begun = True
        try:
            result = await (function(*call.arguments) if function is not None else handler(call))
            return _Items(call, result) if changed and hasattr(result, "__aiter__") else result
        except SystemExit as error:
            if ends_process(error):
                raise
            raise ordinary(error) from error

    return begin
