"""A local server that serves files like the Hugging Face Hub."""

from __future__ import annotations

import hashlib
import json
import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class FakeHub(ThreadingHTTPServer):
    daemon_threads = True
    block_on_close = False

    def __init__(self, files: dict[str, bytes]) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.files = files
        """Content by path, for example ``datasets/allenai/c4/resolve/main/a.json.gz``."""
        self.served: Counter[str] = Counter()
        """The number of downloads, by file name."""
        self.hold = ""
        """Downloads of files whose name ends with this suffix stall."""

    def add_model(self, model: str, files: Mapping[str, bytes]) -> None:
        """Serve a model repository with these files."""
        version = "0" * 40
        tree = [{"type": "file", "path": name, "size": len(content), "oid": name} for name, content in files.items()]
        info = {"id": model, "sha": version, "siblings": [{"rfilename": name} for name in files]}
        self.files[f"api/models/{model}/revision/main"] = json.dumps(info).encode()
        self.files[f"api/models/{model}/tree/{version}?recursive=true&expand=false"] = json.dumps(tree).encode()
        for revision in version, "main":
            self.files |= {f"{model}/resolve/{revision}/{name}": content for name, content in files.items()}


class _Handler(BaseHTTPRequestHandler):
    server: FakeHub

    def do_HEAD(self) -> None:
        self._send_headers()

    def do_GET(self) -> None:
        content = self._send_headers()
        name = self.path.rpartition("/")[2]
        while self.server.hold and name.endswith(self.server.hold):
            time.sleep(0.02)
        if content:
            self.wfile.write(content)
            self.server.served[name] += 1

    def _send_headers(self) -> bytes:
        content = self.server.files.get(self.path.lstrip("/"))
        self.send_response(404 if content is None else 200)
        if content is None:
            self.send_header(
                "X-Error-Code", "RepoNotFound" if self.path.startswith("/api/models/") else "EntryNotFound"
            )
        self.send_header("Content-Length", str(len(content or b"")))
        self.send_header("X-Repo-Commit", "0" * 40)
        self.send_header("ETag", f'"{hashlib.sha256(content or b"").hexdigest()}"')
        self.end_headers()
        return content or b""

    def log_message(self, *args: object) -> None:
        pass


@contextmanager
def serving(files: dict[str, bytes]) -> Iterator[FakeHub]:
    hub = FakeHub(files)
    thread = threading.Thread(target=hub.serve_forever, kwargs={"poll_interval": 0.05})
    thread.start()
    try:
        yield hub
    finally:
        hub.shutdown()
        thread.join()
        hub.server_close()
