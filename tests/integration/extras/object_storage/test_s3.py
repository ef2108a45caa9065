"""Any S3 setup that works with boto3 works with ``--storage``: both get the same configuration and the same server."""

from __future__ import annotations

import base64
import hashlib
import io
import os
import random
import re
import subprocess
import threading
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs

import boto3
import pytest
from werkzeug.serving import make_server

from launcher.common.errors import UsageError
from launcher.extras.object_storage import access, remote_folder
from launcher.extras.object_storage.remote_folder import RemoteFolder
from launcher.extras.object_storage.s3 import make_client
from tests.support.s3_server import BUCKET_NAME, Bucket

ADDRESS = f"s3://{BUCKET_NAME}/team/llama"
Request = dict[str, Any]


@pytest.fixture(autouse=True)
def config(bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the AWS config file, and hide the developer's own AWS and proxy settings."""
    for name in list(os.environ):
        if name not in bucket.environment and re.search("(?i)^AWS_|_PROXY$|_CA_BUNDLE$", name):
            monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", os.devnull)
    return tmp_path / "config"


def reject(bucket: Bucket, rule: Callable[[Request], object], message: str = "denied", status: int = 403) -> None:
    """Make the server reject the requests that match ``rule``."""
    app = bucket._app

    def respond(request: Request, start: Any) -> Any:
        if not rule(request):
            return app(request, start)
        request["wsgi.input"].read(int(request.get("CONTENT_LENGTH") or 0))
        start(f"{status} Rejected", [("Content-Type", "application/xml")])
        return [f"<Error><Code>Rejected</Code><Message>{message}</Message></Error>".encode()]

    bucket._app = respond


def assert_both_clients_work() -> None:
    client = boto3.Session().client("s3")
    client.put_object(Bucket=BUCKET_NAME, Key="team/llama/from-boto3", Body=b"one")
    access.check_writable(ADDRESS)
    storage = RemoteFolder(ADDRESS)
    storage.write("from-launcher", b"two")
    assert storage.read("from-boto3") == b"one"
    assert storage.list()["from-boto3"] == 3
    assert client.get_object(Bucket=BUCKET_NAME, Key="team/llama/from-launcher")["Body"].read() == b"two"


def test_s3_supports_virtual_addressing_with_endpoint_variable(
    bucket: Bucket, config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lacks_bucket_in_host(request: Request) -> bool:
        host, request["HTTP_HOST"] = request["HTTP_HOST"], "127.0.0.1"
        request["PATH_INFO"] = f"/{BUCKET_NAME}{request['PATH_INFO']}"
        request["RAW_URI"] = request["REQUEST_URI"] = f"{request['PATH_INFO']}?{request['QUERY_STRING']}"
        return bool(host != f"{BUCKET_NAME}.s3.localhost")

    reject(bucket, lacks_bucket_in_host)
    config.write_text("[default]\ns3 =\n  addressing_style = virtual\n")
    monkeypatch.setenv("http_proxy", bucket.environment["AWS_ENDPOINT_URL"])  # No host name is resolved.
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "http://s3.localhost")
    assert_both_clients_work()


def test_s3_uses_region_from_config_file(bucket: Bucket, config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reject(bucket, lambda request: "/eu-north1/" not in request["HTTP_AUTHORIZATION"])
    config.write_text("[default]\nregion = eu-north1\n")
    monkeypatch.delenv("AWS_DEFAULT_REGION")
    assert_both_clients_work()


def test_s3_uses_region_from_aws_region_variable(bucket: Bucket, monkeypatch: pytest.MonkeyPatch) -> None:
    reject(bucket, lambda request: "/eu-north1/" not in request["HTTP_AUTHORIZATION"])
    monkeypatch.setenv("AWS_REGION", "eu-north1")
    RemoteFolder(ADDRESS).write("file", b"one")
    assert RemoteFolder(ADDRESS).read("file") == b"one"


def test_s3_follows_redirect_to_region_of_bucket(bucket: Bucket, monkeypatch: pytest.MonkeyPatch) -> None:
    app = bucket._app

    def redirect(request: Request, start: Any) -> Any:
        if "/eu-west-1/" in request["HTTP_AUTHORIZATION"]:
            return app(request, start)
        request["wsgi.input"].read(int(request.get("CONTENT_LENGTH") or 0))
        start("301 Moved Permanently", [("x-amz-bucket-region", "eu-west-1")])
        return [b"<Error><Code>PermanentRedirect</Code><Message>moved</Message></Error>"]

    bucket._app = redirect
    monkeypatch.delenv("AWS_DEFAULT_REGION")
    assert_both_clients_work()


def test_s3_works_with_credentials_limited_to_one_prefix(bucket: Bucket, monkeypatch: pytest.MonkeyPatch) -> None:
    def is_outside_prefix(request: Request) -> bool:
        prefix = parse_qs(request["QUERY_STRING"]).get("prefix", [""])[0]
        return not (request["PATH_INFO"].startswith(f"/{BUCKET_NAME}/team/") or prefix.startswith("team/"))

    reject(bucket, is_outside_prefix)
    monkeypatch.delenv("AWS_DEFAULT_REGION")
    assert_both_clients_work()


@pytest.fixture
def certificate(bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Serve the bucket over TLS, and return the server's self-signed certificate."""
    pem, key = str(tmp_path / "server.pem"), str(tmp_path / "server.key")
    request = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=127.0.0.1 -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*request.split(), "-keyout", key, "-out", pem], check=True, capture_output=True, timeout=60)
    server = make_server("127.0.0.1", 0, bucket._app, threaded=True, ssl_context=(pem, key))
    threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://127.0.0.1:{server.port}")
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    yield pem
    server.shutdown()
    server.server_close()


def test_s3_rejects_private_certificate_by_default_and_trusts_it_with_aws_ca_bundle(
    certificate: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(UsageError, match="CERTIFICATE_VERIFY_FAILED"):
        access.check_writable(ADDRESS)
    monkeypatch.setenv("AWS_CA_BUNDLE", certificate)
    assert_both_clients_work()


def test_s3_trusts_private_ca_from_ssl_cert_file(certificate: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", certificate)
    RemoteFolder(ADDRESS).write("file", b"one")
    assert RemoteFolder(ADDRESS).read("file") == b"one"


def test_s3_renews_temporary_credentials(bucket: Bucket, config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    keys = config.with_name("keys.json")

    def issue(token: str) -> None:
        expiry = (datetime.now(UTC) + timedelta(minutes=5)).isoformat()
        keys.write_text(
            f'{{"Version": 1, "AccessKeyId": "a", "SecretAccessKey": "b", "SessionToken": "{token}", '
            f'"Expiration": "{expiry}"}}'
        )

    reject(bucket, lambda request: f'"{request["HTTP_X_AMZ_SECURITY_TOKEN"]}"' not in keys.read_text())
    config.write_text(f"[default]\ncredential_process = cat {keys}\n")
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    issue("first")
    storage = RemoteFolder(ADDRESS)
    storage.write("file", b"one")
    issue("second")
    assert storage.read("file") == b"one"


@pytest.fixture
def large_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a file of 21 parts."""
    monkeypatch.setattr("moto.s3.models.S3_UPLOAD_PART_MIN_SIZE", 1)
    monkeypatch.setattr(remote_folder, "BLOCK_BYTES", 1000)
    (tmp_path / "large").write_bytes(random.Random(0).randbytes(20_500))
    return tmp_path / "large"


@pytest.mark.parametrize("requires_md5", [False, True])
def test_s3_multipart_upload_and_download_preserve_file(bucket: Bucket, large_file: Path, requires_md5: bool) -> None:
    def lacks_checksum(request: Request) -> bool:
        body = request["wsgi.input"].read(int(request.get("CONTENT_LENGTH") or 0))
        request["wsgi.input"] = io.BytesIO(body)
        md5 = base64.b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()
        return requires_md5 and request["REQUEST_METHOD"] == "PUT" and request.get("HTTP_CONTENT_MD5") != md5

    reject(bucket, lacks_checksum, "Content-MD5 OR x-amz-checksum- HTTP header is required", 400)
    progress: list[int] = []
    RemoteFolder(ADDRESS).upload(large_file, "a b+c", progress.append)
    assert sorted(progress) == [500] + [1000] * 20
    RemoteFolder(ADDRESS).download("a b+c", 20_500, large_file.with_name("copy"), progress.append)
    assert large_file.with_name("copy").read_bytes() == large_file.read_bytes()


def test_failed_s3_multipart_upload_leaves_no_object_or_parts(bucket: Bucket, large_file: Path) -> None:
    reject(bucket, lambda request: "3" in parse_qs(request["QUERY_STRING"]).get("partNumber", ()))
    with pytest.raises(access.StorageError, match=r"denied \(Rejected\)"):
        access.run_with_timeout(ADDRESS, lambda storage, on_progress: storage.upload(large_file, "file", on_progress))
    assert bucket.files() == {}
    assert "Uploads" not in bucket._client.list_multipart_uploads(Bucket=BUCKET_NAME)


def test_truncated_s3_download_is_retried(bucket: Bucket) -> None:
    RemoteFolder(ADDRESS).write("file", b"complete")
    app = bucket._app

    def truncate_once(request: Request, start: Any) -> Any:
        bucket._app = app
        return [b"".join(app(request, start))[:3]]

    bucket._app = truncate_once
    assert RemoteFolder(ADDRESS).read("file") == b"complete"


def test_s3_listing_spans_pages(bucket: Bucket, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MOTO_S3_DEFAULT_MAX_KEYS", "2")
    storage = RemoteFolder(ADDRESS)
    for name in "a", "b", "c/d", "e", "f":
        storage.write(name, b"")
    assert storage.list() == {"a": 0, "b": 0, "c": None, "e": 0, "f": 0}
    with pytest.raises(FileNotFoundError):
        storage.read("missing")


def test_s3_honors_obstore_endpoint_and_encryption_variables(bucket: Bucket, monkeypatch: pytest.MonkeyPatch) -> None:
    endpoint = os.environ["AWS_ENDPOINT_URL"]
    monkeypatch.delenv("AWS_ENDPOINT_URL")
    monkeypatch.setenv("AWS_ENDPOINT", endpoint)
    monkeypatch.setenv("AWS_SERVER_SIDE_ENCRYPTION", "aws:kms")
    monkeypatch.setenv("AWS_SSE_KMS_KEY_ID", "team-key")
    assert make_client().meta.endpoint_url == endpoint  # Checked first, so that no request can reach Amazon.
    received: list[Request] = []
    reject(bucket, received.append)

    storage = RemoteFolder(ADDRESS)
    storage.write("file", b"data")

    assert storage.read("file") == b"data"
    (put,) = [request for request in received if request["REQUEST_METHOD"] == "PUT"]
    assert put["HTTP_X_AMZ_SERVER_SIDE_ENCRYPTION"] == "aws:kms"
    assert put["HTTP_X_AMZ_SERVER_SIDE_ENCRYPTION_AWS_KMS_KEY_ID"] == "team-key"
