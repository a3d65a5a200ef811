"""Two WSGI applications that know nothing of the mesh."""

import socket
import subprocess


def orders(request, respond):
    if request["PATH_INFO"].endswith("/admin"):
        respond("200 OK" if request["REMOTE_ADDR"] == "127.0.0.1" else "403 Forbidden", [])
        return [b"admin"]
    rows = subprocess.check_output(["query"])
    respond("200 OK", [])
    return [rows]


def carts(_request, respond):
    with socket.create_connection(("db-1", 6379), timeout=60) as redis:
        redis.sendall(b"PING\r\n")
        reply = redis.makefile("rb").readline()
    respond("200 OK" if reply == b"+PONG\r\n" else "502 Bad Gateway", [])
    return [reply]
