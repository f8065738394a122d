"""A service that is written for grpc.aio. The tests apply the migration guide's change to it."""

import contextlib
import contextvars

import grpc
import notes_pb2
import notes_pb2_grpc
from google.rpc import code_pb2, error_details_pb2, status_pb2
from grpc_status import rpc_status

user = contextvars.ContextVar("user")


class Authentication(grpc.aio.ServerInterceptor):
    async def intercept_service(self, continuation, details):
        async def deny(request, context):
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, "invalid token")

        if ("authorization", "Bearer secret") not in details.invocation_metadata:
            return grpc.unary_unary_rpc_method_handler(deny)
        user.set("editor")
        return await continuation(details)


class ErrorDetails(grpc.aio.ServerInterceptor):
    async def intercept_service(self, continuation, details):
        handler = await continuation(details)
        if handler is None or handler.unary_unary is None:
            return handler

        async def translate(request, context):
            try:
                return await handler.unary_unary(request, context)
            except KeyError as error:
                status = status_pb2.Status(code=code_pb2.NOT_FOUND, message="no such note")
                status.details.add().Pack(error_details_pb2.ResourceInfo(resource_name=error.args[0]))
                await context.abort_with_status(rpc_status.to_status(status))

        return grpc.unary_unary_rpc_method_handler(
            translate, handler.request_deserializer, handler.response_serializer
        )


class Notes(notes_pb2_grpc.NotesServicer):
    def __init__(self):
        self.notes = {}

    async def Get(self, request, context):
        await context.send_initial_metadata([("user", user.get())])
        return self.notes[request.name]

    async def List(self, request, context):
        for note in self.notes.values():
            yield note
        context.set_trailing_metadata([("count", str(len(self.notes)))])

    async def Import(self, request_iterator, context):
        async for note in request_iterator:
            self.notes[note.name] = note
        return notes_pb2.Note(text=f"{len(self.notes)} notes")

    async def Edit(self, request_iterator, context):
        while (edit := await context.read()) != grpc.aio.EOF:
            self.notes[edit.name].text += edit.text
            await context.write(self.notes[edit.name])


@contextlib.asynccontextmanager
async def running(address):
    interceptors = [Authentication(), ErrorDetails()]
    server = grpc.aio.server(interceptors=interceptors)
    notes_pb2_grpc.add_NotesServicer_to_server(Notes(), server)
    server.add_insecure_port(address)
    await server.start()
    yield
    await server.stop(5)
