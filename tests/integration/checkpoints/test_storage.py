"""Checkpoints are copied to a server that speaks S3, and come back."""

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
from launcher.checkpoints.storage import access, copier, download, remote_folder, transfer
from launcher.checkpoints.storage.access import StorageError, format_storage_error
from launcher.checkpoints.storage.copier import CheckpointUploader, UploadRecords, UploadSupervisor, uploaded_steps
from launcher.checkpoints.storage.remote_folder import RemoteFolder
from launcher.common.errors import UsageError
from launcher.run import Outputs, RunDir
from launcher.settings import resolve_settings
from tests.support.runs import MANIFEST
from tests.support.s3_server import BUCKET_NAME, Bucket, bucket

__all__ = ["bucket"]

ADDRESS = f"s3://{BUCKET_NAME}/llama/tft-50"


def save(run: RunDir, step: int, text: bytes = b"one", parts: int = 2) -> Path:
    """Write a checkpoint as the trainer does. Another text is another save of that step."""
    place = run.path / "checkpoint" / f"step-{step}"
    place.mkdir(parents=True, exist_ok=True)
    about = {}
    for number in range(parts):
        name = f"__{number}_0.distcp"
        (place / name).write_bytes(text * 1000)
        about[f"model.{number}"] = SimpleNamespace(relative_path=name, offset=0, length=1000 * len(text))
    said = SimpleNamespace(state_dict_metadata=dict.fromkeys(about), storage_data=about, save=text)
    (place / ".metadata").write_bytes(pickle.dumps(said))
    return place


@pytest.fixture
def run(tmp_path: Path) -> RunDir:
    run = RunDir(tmp_path / "tft-50")
    run.create(replace(MANIFEST, storage=ADDRESS, keep_latest=2))
    return run


def whole(bucket: Bucket) -> list[str]:
    """Steps whose checkpoint looks whole."""
    names = [name.split("/") for name in bucket.files() if name.endswith("/.metadata")]
    return sorted(step for *_, step, _ in names)


def on_disk(run: RunDir) -> list[str]:
    return sorted(path.name for path in (run.path / "checkpoint").iterdir())


def test_old_checkpoints_leave_the_disk_when_the_bucket_has_them(bucket: Bucket, run: RunDir) -> None:
    for step in 5, 10, 15:
        save(run, step)
    bucket.write_error = "QuotaExceeded"
    assert not CheckpointUploader(run, ADDRESS).run()
    assert on_disk(run) == ["step-10", "step-15", "step-5"], "none has left before its copy is there"
    (event,) = [json.loads(line) for line in next(run.path.glob("copies.*.jsonl")).read_text().splitlines()]
    assert (event["kind"], event["step"]) == ("copying", 5)
    assert event["problem"] == "no room is left (QuotaExceeded)"

    bucket.write_error = ""
    assert CheckpointUploader(run, ADDRESS).run()
    assert on_disk(run) == ["step-10", "step-15"]
    assert whole(bucket) == ["step-10", "step-15", "step-5"]
    assert "llama/tft-50/run.json" in bucket.files()


def test_a_copy_that_was_cut_does_not_look_whole_and_goes_on(bucket: Bucket, run: RunDir) -> None:
    checkpoint = save(run, 5, parts=4)
    storage = RemoteFolder(ADDRESS)
    sent: list[str] = []

    def on_progress(count: int) -> None:
        sent.append(str(count))
        if len(sent) == 2:
            raise RuntimeError("it is killed")

    with pytest.raises(RuntimeError, match="killed"):
        transfer.upload_checkpoint(checkpoint, storage, "checkpoint/step-5", on_progress)
    assert whole(bucket) == []
    parts = {name for name in bucket.files() if name.endswith("distcp")}
    assert len(parts) == 2

    written: list[str] = []
    bucket.after_request = lambda method, path: written.append(path) if method == "PUT" else None
    transfer.upload_checkpoint(checkpoint, storage, "checkpoint/step-5", lambda count: None)
    assert whole(bucket) == ["step-5"]
    assert len(written) == 3, "two parts, and last of all what makes it whole"
    assert written[-1].endswith("/.metadata")


def test_a_checkpoint_comes_back_as_it_was(
    bucket: Bucket, run: RunDir, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    checkpoint = save(run, 5)
    target = tmp_path / "here"
    told: list[int] = []
    for address in ADDRESS, f"file://{tmp_path}/archive":
        storage = RemoteFolder(address)
        transfer.upload_checkpoint(checkpoint, storage, "checkpoint/step-5", told.append)
        monkeypatch.setattr(remote_folder, "BLOCK_BYTES", 700)
        there = RemoteFolder(f"{address}/checkpoint/step-5")
        (target / "of another save").mkdir(parents=True, exist_ok=True)
        transfer.download_files(there, target, told.append)
        assert {path.name for path in target.iterdir()} > {path.name for path in checkpoint.iterdir()}
        assert all((target / path.name).read_bytes() == path.read_bytes() for path in checkpoint.iterdir())
        assert sum(told) >= 2 * 2 * 3000
        told.clear()

        (target / "__1_0.distcp").unlink()
        (target / ".metadata").unlink()
        transfer.download_files(there, target, told.append)
        assert told[0] > 3000, "what is here already"
        assert checkpoint_problem(target) == ""
        told.clear()
        shutil.rmtree(target)


def test_another_save_of_the_same_step_takes_the_place_of_the_first(bucket: Bucket, run: RunDir) -> None:
    """All replica groups were lost, the newest checkpoint was damaged, and the run has trained that step again."""
    storage = RemoteFolder(ADDRESS)
    transfer.upload_checkpoint(save(run, 5, b"one"), storage, "checkpoint/step-5", lambda count: None)
    assert UploadRecords(run, ADDRESS).pending_checkpoints()
    other = save(run, 5, b"two")

    was_whole = []

    def look(method: str, path: str) -> None:
        if method == "DELETE" or (method == "PUT" and path.endswith("distcp")):
            was_whole.append(whole(bucket))

    bucket.after_request = look
    transfer.upload_checkpoint(other, storage, "checkpoint/step-5", lambda count: None)
    assert was_whole == [[]] * 6, "two parts are written when all four objects are removed"
    assert storage.read("checkpoint/step-5/__0_0.distcp") == b"two" * 1000


def test_a_run_is_refused_whose_bucket_does_not_take_its_checkpoints(bucket: Bucket) -> None:
    access.check_writable(f"s3://{BUCKET_NAME}/llama")
    assert not bucket.files(), "the probe object is deleted"
    with pytest.raises(UsageError, match=r"s3://nobody/llama: .*bucket does not exist"):
        access.check_writable("s3://nobody/llama")
    access.require_unused_address(ADDRESS)
    RemoteFolder(ADDRESS).write("run.json", b"{}")
    with pytest.raises(UsageError, match=f"{ADDRESS} contains checkpoints from another run"):
        access.require_unused_address(ADDRESS)


def test_a_run_is_refused_that_may_not_list_its_bucket(bucket: Bucket, monkeypatch: pytest.MonkeyPatch) -> None:
    answer = bucket._app

    def refuse(environment: dict[str, Any], start: Any) -> Any:
        if "list-type=2" not in environment["QUERY_STRING"]:
            return answer(environment, start)
        start("403 Forbidden", [("Content-Type", "application/xml")])
        return [b"<Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>"]

    monkeypatch.setattr(bucket, "_app", refuse)
    with pytest.raises(UsageError, match=f"s3://{BUCKET_NAME}/llama: Access Denied"):
        access.check_writable(f"s3://{BUCKET_NAME}/llama")


def test_servers_that_are_not_amazons_get_no_checksums(
    bucket: Bucket, run: RunDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some refuse them."""
    answer = bucket._app
    headers: list[set[str]] = []

    def look(environment: dict[str, Any], start: Any) -> Any:
        if environment["REQUEST_METHOD"] == "PUT":
            headers.append({name for name in environment if re.search("CHECKSUM|TRAILER", name)})
        return answer(environment, start)

    monkeypatch.setattr(bucket, "_app", look)
    transfer.upload_checkpoint(save(run, 5), RemoteFolder(ADDRESS), "checkpoint/step-5", lambda count: None)
    assert headers == [set()] * 4, "two parts, the mark of the save, and .metadata"


@pytest.mark.parametrize(("style", "place"), [("path", "/lake/run.json"), ("virtual", "/run.json")])
def test_a_server_behind_a_proxy_gets_the_bucket_where_it_wants_it(
    style: str, place: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Amazon's tools are told so in their file, which also has the address and the credentials."""
    asked: list[dict[str, str]] = []

    def answer(environment: dict[str, Any], start: Any) -> list[bytes]:
        asked.append(environment)
        start("200 OK", [("Content-Length", "2"), ("Last-Modified", "Tue, 22 Dec 2026 12:00:00 GMT"), ("ETag", "1")])
        return [b"{}"]

    server = make_server("127.0.0.1", 0, answer)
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
    (said,) = asked
    assert said["PATH_INFO"] == place
    assert said["HTTP_HOST"].startswith("lake." if style == "virtual" else "localhost")
    assert "Credential=known/" in said["HTTP_AUTHORIZATION"]


def test_checkpoints_are_found_at_google(monkeypatch: pytest.MonkeyPatch) -> None:
    names = ["run.json", "checkpoint/step-5/.metadata", "checkpoint/step-5/__0_0.distcp", "checkpoint/step-10/a"]

    def answer(environment: dict[str, Any], start: Any) -> list[bytes]:
        """A list as Google's server gives it."""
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

    server = make_server("127.0.0.1", 0, answer)
    threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
    key = {"gcs_base_url": f"http://127.0.0.1:{server.port}", "disable_oauth": True}
    key |= dict.fromkeys(("client_email", "private_key", "private_key_id"), "")
    monkeypatch.setenv("GOOGLE_SERVICE_ACCOUNT_KEY", json.dumps(key))

    run = RemoteFolder("gs://lake/llama")
    assert run.list() == {"run.json": 3, "checkpoint": None}
    assert transfer.latest_complete_step(run) == (5, [10])
    server.shutdown()


def test_a_bucket_that_replaces_no_object_can_be_used_twice() -> None:
    """Google's do so while a retention policy holds, and for users who may not delete."""
    there: dict[str, bytes] = {}

    def write(name: str, content: bytes) -> None:
        if name in there or len(there) == 2:
            raise PermissionError("storage.objects.delete")
        there[name] = content

    def remove(name: str) -> None:
        raise PermissionError("storage.objects.delete")

    stand_in = SimpleNamespace(list=lambda name="": there, write=write, read=there.__getitem__, remove=remove)
    access.probe_access(stand_in, print)  # type: ignore[arg-type]
    access.probe_access(stand_in, print)  # type: ignore[arg-type]
    with pytest.raises(PermissionError):
        access.probe_access(stand_in, print)  # type: ignore[arg-type]


def test_a_file_of_azure_is_the_same_after_it_was_read() -> None:
    about = {"name": "a", "etag": "1", "last_accessed_on": 1}
    azure = RemoteFolder("memory://lake")
    azure._fs = SimpleNamespace(info=lambda path: about)
    before = azure.version("a")
    about["last_accessed_on"] = 2
    assert azure.version("a") == before
    about["etag"] = "2"
    assert azure.version("a") != before


def test_a_slow_bucket_is_waited_for_but_not_for_ever(bucket: Bucket) -> None:
    bucket.write_delay = 4.0  # pyarrow would give up after three
    access.check_writable(f"s3://{BUCKET_NAME}/llama")
    with pytest.raises(StorageError, match="no response"):
        access.run_with_timeout(f"s3://{BUCKET_NAME}/llama", access.probe_access, idle_timeout=1.0)


def test_a_copy_that_hangs_is_given_up(bucket: Bucket, run: RunDir, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copier, "TRANSFER_IDLE_TIMEOUT_SECONDS", 0.3)
    bucket.write_delay = 1.0
    save(run, 5)
    told: list[str] = []
    assert not CheckpointUploader(run, ADDRESS, told.append).run()
    assert told == ["could not upload step 5: no response for 0.3 s"]


def test_keys_that_have_ended_make_room_for_new_ones(
    bucket: Bucket, run: RunDir, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A single sign-on gives keys for some hours. New ones are in the files of Amazon's tools."""
    answer = bucket._app

    def refuse(environment: dict[str, Any], start: Any) -> Any:
        if environment.get("HTTP_X_AMZ_SECURITY_TOKEN") != "old":
            return answer(environment, start)
        start("403 Forbidden", [("Content-Type", "application/xml")])
        return [b"<Error><Code>ExpiredToken</Code><Message>The token has expired</Message></Error>"]

    monkeypatch.setattr(bucket, "_app", refuse)
    (tmp_path / "credentials").write_text("[default]\naws_access_key_id = new\naws_secret_access_key = new-secret\n")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
    monkeypatch.setenv("AWS_SESSION_TOKEN", "old")
    save(run, 5)

    copies = CheckpointUploader(run, ADDRESS)
    assert not copies.run()
    assert copies.run()
    assert whole(bucket) == ["step-5"]


def test_the_guardian_has_the_checkpoints_copied(run: RunDir, tmp_path: Path) -> None:
    """Two guardians do no harm, on two machines."""
    address = f"file://{tmp_path}/archive/tft-50"
    run.manifest_path.unlink()
    run.create(replace(MANIFEST, storage=address, keep_latest=1))
    keepers = UploadSupervisor(run), UploadSupervisor(run)
    for step in 5, 10:
        save(run, step)
    for keeper in keepers:
        keeper.start_if_needed([5, 10])
    for keeper in keepers:
        keeper.wait_for_uploads()

    assert on_disk(run) == ["step-10"]

    save(run, 15)
    keepers[0].wait_for_uploads()
    assert uploaded_steps(run) == {address: [5, 10, 15]}, "the last one, of which the guardian has not heard"
    assert checkpoint_problem(tmp_path / "archive/tft-50/checkpoint/step-5") == ""


def test_a_copy_that_is_not_complete_is_passed_over(bucket: Bucket, run: RunDir, tmp_path: Path) -> None:
    for step in 5, 10:
        transfer.upload_checkpoint(
            save(run, step), RemoteFolder(ADDRESS), f"checkpoint/step-{step}", lambda count: None
        )
    RemoteFolder(ADDRESS).remove("checkpoint/step-10/.metadata")
    outputs = Outputs(tmp_path / "outputs")
    told: list[str] = []

    with pytest.raises(UsageError, match=f"{ADDRESS} is not a run: it contains checkpoint"):
        download.download_run(outputs, ADDRESS, told.append)

    RemoteFolder(ADDRESS).write("run.json", run.manifest_path.read_bytes())
    there, step = download.download_run(outputs, ADDRESS, told.append)
    assert told[0] == f"the upload of step 10 to {ADDRESS} is incomplete"
    assert (there.manifest(), step, on_disk(there)) == (run.manifest(), 5, [".step-5.lock", "step-5"])


@pytest.mark.parametrize(
    "address", ["s3://AKIA:hush@lake/llama", "s3://hush@lake/llama", "s3://lake/llama?token=hush", "hush", "s3://"]
)
def test_an_address_with_a_password_is_refused_and_not_shown(address: str) -> None:
    for use in lambda: resolve_settings({"storage": address}, {}), lambda: download.validate_address(address):
        with pytest.raises(UsageError, match="s3://BUCKET/FOLDER") as refused:
            use()
        assert "hush" not in str(refused.value)


def test_no_secret_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MY_SECRET", "hush-hush")
    error = OSError("GET /lake?X-Amz-Signature=abc123&x=1 by hush-hush: refused")
    assert format_storage_error(error) == "GET /lake?X-Amz-Signature=…&x=1 by …: refused"


def test_a_failed_upload_of_the_config_file_is_retried(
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
