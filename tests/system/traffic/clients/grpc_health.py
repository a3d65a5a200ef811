"""A gRPC application that tells its health as grpc.health.v1 has it. Arguments: the port, and a file
that is there while it is not serving."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor

import grpc

SERVING, NOT_SERVING = b"\x08\x01", b"\x08\x02"


def check(message, context):
    if message not in (b"", b"\x0a\x08shop.Rpc"):
        context.abort(grpc.StatusCode.NOT_FOUND, "unknown service")
    return NOT_SERVING if os.path.exists(sys.argv[2]) else SERVING


server = grpc.server(ThreadPoolExecutor(4))
handlers = {"Check": grpc.unary_unary_rpc_method_handler(check)}
server.add_generic_rpc_handlers(
    (grpc.method_handlers_generic_handler("grpc.health.v1.Health", handlers),)
)
assert server.add_insecure_port(f"127.0.0.1:{sys.argv[1]}")
server.start()
server.wait_for_termination()
