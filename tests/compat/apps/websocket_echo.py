"""A WebSocket server that echoes messages. Its argument is the port."""

import sys

from websockets.sync.server import serve


def echo(connection):
    for message in connection:
        connection.send(message)


if __name__ == "__main__":
    serve(echo, "127.0.0.1", int(sys.argv[1])).serve_forever()
