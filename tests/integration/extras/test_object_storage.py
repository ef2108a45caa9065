"""Tests of uploading checkpoints to an S3 server, and of downloading them."""

from __future__ import annotations

import json
import pickle
import re
import shutil
import threading
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import parse_qs

import pytest
from werkzeug.serving import make_server

from launcher.checkpoints.on_disk import checkpoint_problem
from launcher.common.errors import UsageError
from launcher.config.setting_layers import resolve_settings
from launcher.extras.object_storage import access, download, remote_folder, transfer
from launcher.extras.object_storage import uploader as copier
from launcher.extras.object_storage.access import StorageError, format_storage_error
from launcher.extras.object_storage.remote_folder import RemoteFolder
from launcher.extras.object_storage.uploader import CheckpointUploader, UploadRecords, UploadSupervisor, uploaded_steps
from launcher.run.directory import Outputs, RunDir
from tests.support.runs import MANIFEST
from tests.support.s3_server import BUCKET_NAME, Bucket

ADDRESS = f"s3://{BUCKET_NAME}/llama/tft-50"


def save(run: RunDir, step: int, text: bytes = b"one", parts: int = 2) -> Path:
    """Write a checkpoint as the trainer does. A different ``text`` simulates another save of the same step."""
    folder = run.path / "checkpoint" / f"step-{step}"
    folder.mkdir(parents=True, exist_ok=True)
    entries = {}
    for number in range(parts):
        name = f"__{number}_0.distcp"
        (folder / name).write_bytes(text * 1000)
        entries[f"model.{number}"] = SimpleNamespace(relative_path=name, offset=0, length=1000 * len(text))
    metadata = SimpleNamespace(state_dict_metadata=dict.fromkeys(entries), storage_data=entries, save=text)
    (folder / ".metadata").write_bytes(pickle.dumps(metadata))
    return folder


@pytest.fixture
def run(tmp_path: Path) -> RunDir:
    run = RunDir(tmp_path / "tft-50")
    run.create(replace(MANIFEST, storage=ADDRESS, keep_latest=2))
    return run


def complete_steps(bucket: Bucket) -> list[str]:
    """Return the names of the checkpoints in the bucket that appear complete."""
    names = [name.split("/") for name in bucket.files() if name.endswith("/.metadata")]
    return sorted(step for *_, step, _ in names)


def on_disk(run: RunDir) -> list[str]:
    return sorted(path.name for path in (run.path / "checkpoint").iterdir())


def test_old_checkpoints_are_deleted_locally_only_after_upload(bucket: Bucket, run: RunDir) -> None:
    for step in 5, 10, 15:
        save(run, step)
    bucket.write_error = "QuotaExceeded"
    assert not CheckpointUploader(run, ADDRESS).run()
    assert on_disk(run) == ["step-10", "step-15", "step-5"], "no checkpoint should be deleted before it is uploaded"
    (event,) = [json.loads(line) for line in next(run.path.glob("copies.*.jsonl")).read_text().splitlines()]
    assert (event["kind"], event["step"]) == ("copying", 5)
    assert event["problem"] == "no room is left (QuotaExceeded)"

    bucket.write_error = ""
    assert CheckpointUploader(run, ADDRESS).run()
    assert on_disk(run) == ["step-10", "step-15"]
    assert complete_steps(bucket) == ["step-10", "step-15", "step-5"]
    assert "llama/tft-50/run.json" in bucket.files()


def test_interrupted_checkpoint_upload_appears_incomplete_and_retry_sends_only_the_rest(
    bucket: Bucket, run: RunDir
) -> None:
    checkpoint = save(run, 5, parts=4)
    storage = RemoteFolder(ADDRESS)
    sent: list[str] = []

    def on_progress(count: int) -> None:
        sent.append(str(count))
        if len(sent) == 2:
            raise RuntimeError("it is killed")

    with pytest.raises(RuntimeError, match="killed"):
        transfer.upload_checkpoint(checkpoint, storage, "checkpoint/step-5", on_progress)
    assert complete_steps(bucket) == []
    parts = {name for name in bucket.files() if name.endswith("distcp")}
    assert len(parts) == 2

    written: list[str] = []
    bucket.after_request = lambda method, path: written.append(path) if method == "PUT" else None
    transfer.upload_checkpoint(checkpoint, storage, "checkpoint/step-5", lambda count: None)
    assert complete_steps(bucket) == ["step-5"]
    assert len(written) == 3, "expected the two remaining shards, and then .metadata"
    assert written[-1].endswith("/.metadata")


def test_checkpoint_download_restores_all_files_and_retry_skips_existing_ones(
    bucket: Bucket, run: RunDir, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    checkpoint = save(run, 5)
    target = tmp_path / "here"
    progress: list[int] = []
    for address in ADDRESS, f"file://{tmp_path}/archive":
        storage = RemoteFolder(address)
        transfer.upload_checkpoint(checkpoint, storage, "checkpoint/step-5", progress.append)
        monkeypatch.setattr(remote_folder, "BLOCK_BYTES", 700)
        remote = RemoteFolder(f"{address}/checkpoint/step-5")
        (target / "of another save").mkdir(parents=True, exist_ok=True)
        transfer.download_files(remote, target, progress.append)
        assert {path.name for path in target.iterdir()} > {path.name for path in checkpoint.iterdir()}
        assert all((target / path.name).read_bytes() == path.read_bytes() for path in checkpoint.iterdir())
        assert sum(progress) >= 2 * 2 * 3000
        progress.clear()

        (target / "__1_0.distcp").unlink()
        (target / ".metadata").unlink()
        transfer.download_files(remote, target, progress.append)
        assert progress[0] > 3000, "progress should start with the bytes that are already downloaded"
        assert checkpoint_problem(target) is None
        progress.clear()
        shutil.rmtree(target)


def test_upload_deletes_earlier_save_of_same_step_before_writing_new_shards(bucket: Bucket, run: RunDir) -> None:
    """All replica groups were lost, the latest checkpoint was corrupt, and the run has trained that step again."""
    storage = RemoteFolder(ADDRESS)
    transfer.upload_checkpoint(save(run, 5, b"one"), storage, "checkpoint/step-5", lambda count: None)
    assert UploadRecords(run, ADDRESS).pending_checkpoints()
    other = save(run, 5, b"two")

    complete_at_request = []

    def record(method: str, path: str) -> None:
        if method == "DELETE" or (method == "PUT" and path.endswith("distcp")):
            complete_at_request.append(complete_steps(bucket))

    bucket.after_request = record
    transfer.upload_checkpoint(other, storage, "checkpoint/step-5", lambda count: None)
    assert complete_at_request == [[]] * 6, (
        "the two shards should be written only after all four old objects are deleted"
    )
    assert storage.read("checkpoint/step-5/__0_0.distcp") == b"two" * 1000


def test_storage_check_rejects_missing_bucket_and_address_used_by_another_run(bucket: Bucket) -> None:
    access.check_writable(f"s3://{BUCKET_NAME}/llama")
    assert not bucket.files(), "the probe object is deleted"
    with pytest.raises(UsageError, match=r"s3://nobody/llama: .*bucket does not exist"):
        access.check_writable("s3://nobody/llama")
    access.require_unused_address(ADDRESS)
    RemoteFolder(ADDRESS).write("run.json", b"{}")
    with pytest.raises(UsageError, match=f"{ADDRESS} contains checkpoints from another run"):
        access.require_unused_address(ADDRESS)


def test_storage_check_rejects_bucket_without_list_permission(bucket: Bucket, monkeypatch: pytest.MonkeyPatch) -> None:
    app = bucket._app

    def reject(environment: dict[str, Any], start: Any) -> Any:
        if "list-type=2" not in environment["QUERY_STRING"]:
            return app(environment, start)
        start("403 Forbidden", [("Content-Type", "application/xml")])
        return [b"<Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>"]

    monkeypatch.setattr(bucket, "_app", reject)
    with pytest.raises(UsageError, match=f"s3://{BUCKET_NAME}/llama: Access Denied"):
        access.check_writable(f"s3://{BUCKET_NAME}/llama")


def test_upload_to_non_aws_server_sends_no_checksum_headers(
    bucket: Bucket, run: RunDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some servers reject these headers."""
    app = bucket._app
    headers: list[set[str]] = []

    def record(environment: dict[str, Any], start: Any) -> Any:
        if environment["REQUEST_METHOD"] == "PUT":
            headers.append({name for name in environment if re.search("CHECKSUM|TRAILER", name)})
        return app(environment, start)

    monkeypatch.setattr(bucket, "_app", record)
    transfer.upload_checkpoint(save(run, 5), RemoteFolder(ADDRESS), "checkpoint/step-5", lambda count: None)
    assert headers == [set()] * 4, "expected two shards, the save's marker and .metadata"


@pytest.mark.parametrize(("style", "path"), [("path", "/lake/run.json"), ("virtual", "/run.json")])
def test_s3_client_uses_proxy_and_addressing_style_of_aws_profile(
    style: str, path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The AWS config file also provides the endpoint and the credentials."""
    requests: list[dict[str, str]] = []

    def respond(environment: dict[str, Any], start: Any) -> list[bytes]:
        requests.append(environment)
        start("200 OK", [("Content-Length", "2"), ("Last-Modified", "Tue, 22 Dec 2026 12:00:00 GMT"), ("ETag", "1")])
        return [b"{}"]

    server = make_server("127.0.0.1", 0, respond)
    threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
    monkeypatch.delenv("AWS_ENDPOINT_URL", raising=False)
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setenv("AWS_PROFILE", "mine")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_REGION", "eu-west-1")
    monkeypatch.setenv("HTTP_PROXY", f"http://127.0.0.1:{server.port}")
    (tmp_path / "config").write_text(
        f"[profile mine]\nservices = mine\naws_access_key_id = known\naws_secret_access_key = hush-hush\n"
        f"s3 =\n    addressing_style = {style}\n[services mine]\ns3 =\n    endpoint_url = http://localhost\n"
    )
    assert RemoteFolder(f"s3://{BUCKET_NAME}").read("run.json") == b"{}"
    server.shutdown()
    (request,) = requests
    assert request["PATH_INFO"] == path
    assert request["HTTP_HOST"].startswith("lake." if style == "virtual" else "localhost")
    assert "Credential=known/" in request["HTTP_AUTHORIZATION"]


def test_latest_complete_checkpoint_is_found_in_google_cloud_storage(monkeypatch: pytest.MonkeyPatch) -> None:
    names = ["run.json", "checkpoint/step-5/.metadata", "checkpoint/step-5/__0_0.distcp", "checkpoint/step-10/a"]

    def respond(environment: dict[str, Any], start: Any) -> list[bytes]:
        """Respond with a listing in the format of Google Cloud Storage."""
        prefix = parse_qs(environment["QUERY_STRING"])["prefix"][0]
        below = [name.partition("/") for name in (f"llama/{name}".removeprefix(prefix) for name in names)]
        below = [(name, slash) for name, slash, _ in below if name != "llama"]
        files = "".join(
            f"<Contents><Key>{prefix}{name}</Key><Size>3</Size><ETag>1</ETag><LastModified>2026-12-22T12:00:00Z</LastModified></Contents>"
            for name, slash in below
            if not slash
        )
        folders = "".join(
            f"<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>"
            for name in {name for name, slash in below if slash}
        )
        start("200 OK", [("Content-Type", "application/xml")])
        return [f"<ListBucketResult>{files}{folders}</ListBucketResult>".encode()]

    server = make_server("127.0.0.1", 0, respond)
    threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
    key = {"gcs_base_url": f"http://127.0.0.1:{server.port}", "disable_oauth": True}
    key |= dict.fromkeys(("client_email", "private_key", "private_key_id"), "")
    monkeypatch.setenv("GOOGLE_SERVICE_ACCOUNT_KEY", json.dumps(key))

    run = RemoteFolder("gs://lake/llama")
    assert run.list() == {"run.json": 3, "checkpoint": None}
    assert transfer.latest_complete_step(run) == (5, [10])
    server.shutdown()


def test_storage_access_probe_tolerates_denied_delete_but_not_denied_write() -> None:
    """Google's buckets behave this way under a retention policy, and for users who may not delete."""
    objects: dict[str, bytes] = {}

    def write(name: str, content: bytes) -> None:
        if name in objects or len(objects) == 2:
            raise PermissionError("storage.objects.delete")
        objects[name] = content

    def remove(name: str) -> None:
        raise PermissionError("storage.objects.delete")

    fake_storage = SimpleNamespace(list=lambda name="": objects, write=write, read=objects.__getitem__, remove=remove)
    access.probe_access(fake_storage, print)  # type: ignore[arg-type]
    access.probe_access(fake_storage, print)  # type: ignore[arg-type]
    with pytest.raises(PermissionError):
        access.probe_access(fake_storage, print)  # type: ignore[arg-type]


def test_azure_file_version_changes_with_etag_but_not_with_access_time() -> None:
    info = {"name": "a", "etag": "1", "last_accessed_on": 1}
    azure = RemoteFolder("memory://lake")
    azure._fs = SimpleNamespace(info=lambda path: info)
    before = azure.version("a")
    info["last_accessed_on"] = 2
    assert azure.version("a") == before
    info["etag"] = "2"
    assert azure.version("a") != before


def test_storage_check_tolerates_slow_write_unless_it_exceeds_idle_timeout(bucket: Bucket) -> None:
    bucket.write_delay = 4.0  # pyarrow would give up after three
    access.check_writable(f"s3://{BUCKET_NAME}/llama")
    with pytest.raises(StorageError, match="no response"):
        access.run_with_timeout(f"s3://{BUCKET_NAME}/llama", access.probe_access, idle_timeout=1.0)


def test_hanging_checkpoint_upload_times_out(
    logged_lines: list[str], bucket: Bucket, run: RunDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copier, "TRANSFER_IDLE_TIMEOUT_SECONDS", 0.3)
    bucket.write_delay = 1.0
    save(run, 5)
    assert not CheckpointUploader(run, ADDRESS).run()
    assert logged_lines == ["could not upload step 5: no response for 0.3 s"]


def test_upload_fails_on_expired_token_and_next_try_uses_credentials_file(
    bucket: Bucket, run: RunDir, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Single sign-on issues keys for a few hours. The renewed keys are in the AWS credentials file."""
    app = bucket._app

    def reject(environment: dict[str, Any], start: Any) -> Any:
        if environment.get("HTTP_X_AMZ_SECURITY_TOKEN") != "old":
            return app(environment, start)
        start("403 Forbidden", [("Content-Type", "application/xml")])
        return [b"<Error><Code>ExpiredToken</Code><Message>The token has expired</Message></Error>"]

    monkeypatch.setattr(bucket, "_app", reject)
    (tmp_path / "credentials").write_text("[default]\naws_access_key_id = new\naws_secret_access_key = new-secret\n")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
    monkeypatch.setenv("AWS_SESSION_TOKEN", "old")
    save(run, 5)

    uploader = CheckpointUploader(run, ADDRESS)
    assert not uploader.run()
    assert uploader.run()
    assert complete_steps(bucket) == ["step-5"]


def test_two_concurrent_upload_supervisors_upload_every_checkpoint(run: RunDir, tmp_path: Path) -> None:
    """Two guardians on different machines may upload at the same time."""
    address = f"file://{tmp_path}/archive/tft-50"
    run.manifest_path.unlink()
    run.create(replace(MANIFEST, storage=address, keep_latest=1))
    supervisors = UploadSupervisor(run), UploadSupervisor(run)
    for step in 5, 10:
        save(run, step)
    for supervisor in supervisors:
        supervisor.start_if_needed([5, 10])
    for supervisor in supervisors:
        supervisor.wait_for_uploads()

    assert on_disk(run) == ["step-10"]

    save(run, 15)
    supervisors[0].wait_for_uploads()
    assert uploaded_steps(run) == {address: [5, 10, 15]}, (
        "the last checkpoint should be uploaded without being announced"
    )
    assert checkpoint_problem(tmp_path / "archive/tft-50/checkpoint/step-5") is None


def test_download_run_requires_manifest_and_takes_latest_completely_uploaded_checkpoint(
    bucket: Bucket, run: RunDir, tmp_path: Path
) -> None:
    for step in 5, 10:
        transfer.upload_checkpoint(
            save(run, step), RemoteFolder(ADDRESS), f"checkpoint/step-{step}", lambda count: None
        )
    RemoteFolder(ADDRESS).remove("checkpoint/step-10/.metadata")
    outputs = Outputs(tmp_path / "outputs")
    messages: list[str] = []

    with pytest.raises(UsageError, match=f"{ADDRESS} is not a run: it contains checkpoint"):
        download.download_run(outputs, ADDRESS, messages.append)

    RemoteFolder(ADDRESS).write("run.json", run.manifest_path.read_bytes())
    downloaded, step = download.download_run(outputs, ADDRESS, messages.append)
    assert messages[0] == f"the upload of step 10 to {ADDRESS} is incomplete"
    assert (downloaded.manifest(), step, on_disk(downloaded)) == (run.manifest(), 5, [".step-5.lock", "step-5"])


@pytest.mark.parametrize(
    "address", ["s3://AKIA:hush@lake/llama", "s3://hush@lake/llama", "s3://lake/llama?token=hush", "hush", "s3://"]
)
def test_malformed_storage_address_or_one_with_credentials_is_rejected_without_being_printed(address: str) -> None:
    for use in lambda: resolve_settings({"storage": address}, {}), lambda: download.validate_address(address):
        with pytest.raises(UsageError, match="s3://BUCKET/FOLDER") as error:
            use()
        assert "hush" not in str(error.value)


def test_storage_error_message_redacts_secrets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MY_SECRET", "hush-hush")
    error = OSError("GET /lake?X-Amz-Signature=abc123&x=1 by hush-hush: refused")
    assert format_storage_error(error) == "GET /lake?X-Amz-Signature=…&x=1 by …: refused"


@pytest.mark.parametrize("retries", ["", " (reached max retries: 2)"])
def test_storage_error_message_keeps_only_the_reason_and_code_of_a_boto3_error(retries: str) -> None:
    error = OSError(f"An error occurred (ExpiredToken) when calling the PutObject operation{retries}: it expired")
    assert format_storage_error(error) == "it expired (ExpiredToken)"


def test_next_uploader_sends_config_file_whose_upload_failed(
    bucket: Bucket, run: RunDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    run.config.write_text("[training]\n")
    save(run, 5)
    write = RemoteFolder.write

    def reject_config(folder: RemoteFolder, name: str, content: bytes) -> None:
        if name == "config.toml":
            raise OSError("connection lost")
        write(folder, name, content)

    with monkeypatch.context() as patch:
        patch.setattr(RemoteFolder, "write", reject_config)
        assert not CheckpointUploader(run, ADDRESS).run()
    assert CheckpointUploader(run, ADDRESS).run()
    assert "llama/tft-50/config.toml" in bucket.files()
