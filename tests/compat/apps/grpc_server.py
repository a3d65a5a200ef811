"""A grpcio server whose messages are JSON. Its argument is the port."""

import asyncio
import json
import sys
import time
from collections import defaultdict

import grpc

attempts = defaultdict(list)


async def metadata(request, context):
    return dict(context.invocation_metadata())


async def watch(request, context):
    """Sends one message and keeps the stream open."""
    yield request
    await asyncio.Event().wait()


async def fail(request, context):
    for message in request["messages"]:
        yield message
    code = grpc.StatusCode[request.get("code", "NOT_FOUND")]
    await context.abort(code, request["details"], (("hint", request["hint"]),))


async def flaky(request, context):
    """Records each attempt under the request's key, and fails the first ones."""
    seen = attempts[request["key"]]
    seen.append({"at": time.monotonic(), "remaining": context.time_remaining()})
    if len(seen) > request["failures"]:
        return {}
    await asyncio.sleep(request.get("delay", 0))
    pushback = request.get("pushback")
    trailers = (("grpc-retry-pushback-ms", pushback),) if pushback else ()
    await context.abort(grpc.StatusCode.UNAVAILABLE, "busy", trailers)


async def list_attempts(key, context):
    return attempts[key]


async def main(port):
    codec = (json.loads, lambda message: json.dumps(message).encode())
    methods = {
        "Metadata": grpc.unary_unary_rpc_method_handler(metadata, *codec),
        "Watch": grpc.unary_stream_rpc_method_handler(watch, *codec),
        "Fail": grpc.unary_stream_rpc_method_handler(fail, *codec),
        "Flaky": grpc.unary_unary_rpc_method_handler(flaky, *codec),
        "Attempts": grpc.unary_unary_rpc_method_handler(list_attempts, *codec),
    }
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Test", methods)])
    server.add_insecure_port(f"127.0.0.1:{port}")
    await server.start()
    await server.wait_for_termination()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
