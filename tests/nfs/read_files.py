"""Read files on request, for `tests/integration/extras/hooks/no_harm.py --second-node`: `read_files.py HOST PORT`."""

import hashlib
import json
import os
import socketserver
import sys


def digest(path: str) -> str | None:
    """Open a file by name, without listing its directory, which would refresh this node's cache."""
    try:
        with open(path, "rb") as file:
            return hashlib.sha256(file.read()).hexdigest()[:12]
    except FileNotFoundError:
        return None
    except OSError as error:
        return error.strerror


class Handler(socketserver.StreamRequestHandler):
    timeout = 300

    def handle(self) -> None:
        request = json.loads(self.rfile.readline())
        if "refresh" in request:
            response: object = len([*os.walk(request["refresh"])])
        else:
            response = {name: digest(os.path.join(request["folder"], name)) for name in request["read"]}
        self.wfile.write(f"{json.dumps(response)}\n".encode())


if __name__ == "__main__":
    socketserver.TCPServer((sys.argv[1], int(sys.argv[2])), Handler).serve_forever()
