"""An object storage on this machine that speaks S3 (moto's), and that may be away, full or slow."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any

import boto3
import pytest
from moto.backends import get_backend
from moto.server import create_backend_app
from werkzeug.serving import make_server

from launcher.common.network import free_port

NAME = "lake"


class Bucket:
    """One bucket, `NAME`, and the server that has it."""

    def __init__(self) -> None:
        get_backend("s3").reset()
        logging.getLogger("werkzeug").setLevel("ERROR")  # it would log each request
        self.refuses = ""
        """Code of the error with which it refuses to write; empty: it does not."""
        self.seconds = 0.0
        """For each part that is written."""
        self.after: Callable[[str, str], object] = lambda method, path: None
        """Is called after each request."""
        self._app = create_backend_app("s3")
        self._port = free_port()  # while it is away, no outgoing connection can take that one
        self.begin()
        self._client.create_bucket(Bucket=NAME)

    def _answer(self, environment: dict[str, Any], start: Any) -> Iterable[bytes]:
        method, path = environment["REQUEST_METHOD"], environment["PATH_INFO"]
        if method in ("PUT", "POST"):
            time.sleep(self.seconds)
            if self.refuses:
                environment["wsgi.input"].read(int(environment.get("CONTENT_LENGTH") or 0))
                start("403 Forbidden", [("Content-Type", "application/xml")])
                return [f"<Error><Code>{self.refuses}</Code><Message>no room is left</Message></Error>".encode()]
        answer = list(self._app(environment, start))
        self.after(method, path)
        return answer

    def begin(self) -> None:
        """Answer, also after `end`. What was written is still there."""
        self._server = make_server("127.0.0.1", self._port, self._answer, threaded=True)
        threading.Thread(target=self._server.serve_forever, args=(0.05,), daemon=True).start()

    def end(self) -> None:
        """Be away."""
        self._server.shutdown()
        self._server.server_close()

    @property
    def environment(self) -> dict[str, str]:
        """With which programs find it, and look nowhere else for credentials."""
        return {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self._port}",
            "AWS_ACCESS_KEY_ID": "tester",
            "AWS_SECRET_ACCESS_KEY": "a-secret-of-tests",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
        }

    @property
    def _client(self) -> Any:
        keys = {"aws_access_key_id": "tester", "aws_secret_access_key": "a-secret-of-tests"}
        return boto3.client("s3", endpoint_url=self.environment["AWS_ENDPOINT_URL"], region_name="us-east-1", **keys)

    def files(self) -> dict[str, int]:
        """Name and size of all that is in it."""
        found = self._client.list_objects_v2(Bucket=NAME).get("Contents", [])
        return {each["Key"]: each["Size"] for each in found}


@pytest.fixture
def bucket(monkeypatch: pytest.MonkeyPatch) -> Iterable[Bucket]:
    there = Bucket()
    for name, value in there.environment.items():
        monkeypatch.setenv(name, value)
    yield there
    there.refuses = "TestHasEnded"  # a late request would write into the bucket of the next test
    there.end()
