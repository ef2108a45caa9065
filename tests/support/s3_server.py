"""A local S3 server (moto) that can simulate an outage, a full bucket and slow writes."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any

import boto3
from moto.backends import get_backend
from moto.server import create_backend_app
from werkzeug.serving import make_server

from launcher.common.network import free_port

BUCKET_NAME = "lake"


class Bucket:
    """The bucket `BUCKET_NAME` and its server."""

    def __init__(self) -> None:
        get_backend("s3").reset()
        logging.getLogger("werkzeug").setLevel("ERROR")  # Otherwise every request is logged.
        self.write_error = ""
        """The error code with which writes are rejected, or "" to accept them."""
        self.write_delay = 0.0
        """The delay of each write request."""
        self.after_request: Callable[[str, str], object] = lambda method, path: None
        """Called with the method and the path after each request."""
        self._app = create_backend_app("s3")
        self._port = free_port()  # No outgoing connection can take this port while the server is down.
        self.start()
        self._client.create_bucket(Bucket=BUCKET_NAME)

    def _respond(self, environment: dict[str, Any], start_response: Any) -> Iterable[bytes]:
        method, path = environment["REQUEST_METHOD"], environment["PATH_INFO"]
        if method in ("PUT", "POST"):
            time.sleep(self.write_delay)
            if self.write_error:
                environment["wsgi.input"].read(int(environment.get("CONTENT_LENGTH") or 0))
                start_response("403 Forbidden", [("Content-Type", "application/xml")])
                return [f"<Error><Code>{self.write_error}</Code><Message>no room is left</Message></Error>".encode()]
        response = list(self._app(environment, start_response))
        self.after_request(method, path)
        return response

    def start(self) -> None:
        """Start or restart the server. The bucket keeps its contents."""
        self._server = make_server("127.0.0.1", self._port, self._respond, threaded=True)
        threading.Thread(target=self._server.serve_forever, args=(0.05,), daemon=True).start()

    def stop(self) -> None:
        """Stop the server, to simulate an outage."""
        self._server.shutdown()
        self._server.server_close()

    @property
    def environment(self) -> dict[str, str]:
        """The variables that point clients at this server, and keep them from searching for credentials."""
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
        """Return the size of each object, by key."""
        objects = self._client.list_objects_v2(Bucket=BUCKET_NAME).get("Contents", [])
        return {each["Key"]: each["Size"] for each in objects}
