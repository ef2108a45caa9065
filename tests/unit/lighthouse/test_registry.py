"""The files of a lighthouse: where it is, and which run it serves."""

from __future__ import annotations

import getpass
import os
import socket
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from subprocess import CompletedProcess

import pytest

from launcher.common.errors import BlindError, UsageError
from launcher.common.system import process_identity
from launcher.common.torchft_adapter import load_native_module
from launcher.lighthouse import Address, LighthouseDir
from launcher.lighthouse.client import parse_url
from launcher.lighthouse.registry import Claim, Quorum
from launcher.lighthouse.relay import Relay
from launcher.run import Outputs
from launcher.slurm import Slurm
from tests.support.fake_commands import FakeRun

PLACE = Address(url="http://a:1", host="a", pid=1, identity="", user="")


@pytest.fixture
def folder(tmp_path: Path) -> LighthouseDir:
    return LighthouseDir.for_url(Outputs(tmp_path), "http://login:29510")


@pytest.fixture
def serving(folder: LighthouseDir) -> LighthouseDir:
    """It serves run 50 of the cluster "here"."""
    folder.claim(50, "hsdp", Slurm(of_cluster("here")))
    return folder


def of_cluster(name: str) -> FakeRun:
    """The Slurm of another cluster knows no run."""
    run = FakeRun()
    run.on("squeue", code=1, err="slurm_load_jobs error: Invalid job id specified")
    run.on("scontrol", "show", "config", out=f"ClusterName             = {name}\n")
    return run


def task(state: str) -> str:
    """A task of run 50, as squeue prints it."""
    return f"50|50|0|{state}||2026-11-20T15:00:00|(null)|main|None\n"


# -- which run it serves ---------------------------------------------------------------------


def test_a_run_may_claim_its_lighthouse_again(serving: LighthouseDir) -> None:
    serving.claim(50, "hsdp", Slurm(FakeRun()))
    assert serving.current_claim() == Claim(50, "hsdp")


def test_a_second_run_is_refused_while_the_first_is_in_the_queue(serving: LighthouseDir, fake_run: FakeRun) -> None:
    fake_run.on("squeue", out=task("PENDING"))
    with pytest.raises(UsageError, match="already serves run tft-50"):
        serving.claim(60, "hsdp", Slurm(fake_run))
    assert serving.current_claim().run == 50


def test_a_second_run_is_refused_while_slurm_cannot_be_asked(serving: LighthouseDir, fake_run: FakeRun) -> None:
    fake_run.on("squeue", code=1, err="Unable to contact slurm controller")
    with pytest.raises(BlindError):
        serving.claim(60, "hsdp", Slurm(fake_run))
    assert serving.current_claim().run == 50


def test_where_slurm_cannot_be_asked_a_run_that_has_finished_gives_its_lighthouse_to_the_next(
    serving: LighthouseDir,
) -> None:
    """In a container of Apptainer, there is no squeue."""

    def is_missing(argv: Sequence[str]) -> CompletedProcess[str]:
        raise BlindError(f"{argv[0]} is not on this machine's PATH")

    with pytest.raises(BlindError, match=r"may still serve tft-50: squeue is not .* submit`, which selects another"):
        serving.claim(60, "hsdp", Slurm(is_missing))

    run = Outputs(serving.path.parent.parent.parent).run_for_array(50)
    run.path.mkdir()
    run.finished.touch()
    serving.claim(60, "hsdp", Slurm(is_missing))
    assert serving.current_claim().run == 60


def test_one_task_of_a_run_that_gets_an_answer_of_slurm_is_enough(serving: LighthouseDir, fake_run: FakeRun) -> None:
    """Slurm may limit the requests of a user, and hundreds of tasks ask at the same moment."""
    fake_run.on("squeue", out=task("COMPLETED"))

    def gets_no_answer(argv: Sequence[str]) -> CompletedProcess[str]:
        serving.claim(60, "hsdp", Slurm(fake_run))  # meanwhile, another task has got one
        raise BlindError("squeue did not answer within 30 s")

    serving.claim(60, "hsdp", Slurm(gets_no_answer))
    assert serving.current_claim().run == 60


def test_a_second_run_is_served_when_the_first_has_ended(serving: LighthouseDir, fake_run: FakeRun) -> None:
    fake_run.on("squeue", out=task("COMPLETED"))
    serving.claim(60, "hsdp", Slurm(fake_run))
    assert serving.current_claim().run == 60


@pytest.mark.parametrize(("state", "left"), [("RUNNING", Claim(50, "hsdp")), ("COMPLETED", Claim())])
def test_the_claim_of_a_run_is_released_when_it_has_ended(
    serving: LighthouseDir, fake_run: FakeRun, state: str, left: Claim
) -> None:
    fake_run.on("squeue", out=task(state))
    assert serving.release_if_ended(Slurm(fake_run)) == (left == Claim())
    assert serving.current_claim() == left


def test_only_the_slurm_of_a_run_knows_that_it_has_ended(serving: LighthouseDir) -> None:
    """Two clusters may have the same home, and somebody may use a sandbox in the same clone."""
    there = Slurm(of_cluster("there"))
    with pytest.raises(
        BlindError, match="serves tft-50 on the cluster here, but this cluster is there: start a second lighthouse"
    ):
        serving.claim(60, "hsdp", there)
    assert not serving.release_if_ended(there)
    assert serving.current_claim().run == 50

    assert serving.release_if_ended(Slurm(of_cluster("here")))


# -- where it is -----------------------------------------------------------------------------


def test_a_lighthouse_that_has_ended_does_not_withdraw_a_newer_one(folder: LighthouseDir) -> None:
    first = folder.publish(PLACE)
    second = folder.publish(PLACE)
    folder.withdraw(first)
    assert folder.address() == PLACE
    folder.withdraw(second)
    assert folder.address() is None


def test_a_folder_that_was_renamed_is_not_made_anew_at_the_end(folder: LighthouseDir) -> None:
    start = folder.publish(PLACE)
    folder.path.rename(folder.path.with_name("renamed"))
    folder.withdraw(start)
    assert not folder.path.exists()


def url_of_server(name: str = "") -> str:
    """A server of torchft. With a name, one behind the relay of this kit."""
    server = load_native_module().LighthouseServer(bind="127.0.0.1:0", min_replicas=1)
    _, port = parse_url(server.address())
    relay = Relay(lambda: socket.create_connection(("127.0.0.1", port)) if server else None, name=name)
    return f"http://127.0.0.1:{relay.port}"


def test_a_lighthouse_that_publishes_nothing_is_where_it_was_at_first(folder: LighthouseDir) -> None:
    first, later = url_of_server(), url_of_server("later")
    assert folder.locate(first) == (first, "")
    folder.publish(replace(PLACE, url=later), "later")
    assert folder.locate(first) == (later, "")


def test_another_lighthouse_that_has_its_port_is_not_taken_for_it(folder: LighthouseDir) -> None:
    url = url_of_server("of somebody else")
    start = folder.publish(replace(PLACE, url=url), "ours")
    assert "another program is using its port" in folder.reachability_problem(url)
    folder.withdraw(start)
    assert "another program is using its port" in folder.locate(url)[1]


def test_a_lighthouse_of_version_1_1_says_no_name_and_is_known_by_its_process(folder: LighthouseDir) -> None:
    ours = Address(
        url=url_of_server(),
        host=socket.gethostname(),
        pid=os.getpid(),
        identity=process_identity(os.getpid()),
        user=getpass.getuser(),
    )
    folder.publish(ours)
    assert folder.reachability_problem(ours.url) == ""
    folder.publish(replace(ours, identity="a process before this one"))
    assert "the lighthouse exited" in folder.reachability_problem(ours.url)
    folder.publish(replace(ours, host="elsewhere"))
    assert folder.reachability_problem(ours.url) == "", "this machine cannot tell"


def test_a_disk_that_is_away_does_not_give_up_a_run(serving: LighthouseDir) -> None:
    (claim,) = serving.path.glob("claim.*")
    claim.unlink()
    claim.symlink_to("away")  # it is in the list, and cannot be opened
    with pytest.raises(BlindError):
        serving.current_claim()


# -- its quorum ------------------------------------------------------------------------------


def test_the_next_start_knows_the_newest_quorum_of_the_same_run(serving: LighthouseDir, fake_run: FakeRun) -> None:
    quorum = Quorum(12, ("t_0:u",))
    serving.save_quorum(serving.publish(PLACE), 50, quorum)
    serving.publish(PLACE)
    assert serving.load_quorum() == quorum

    fake_run.on("squeue", out=task("COMPLETED"))
    serving.claim(60, "hsdp", Slurm(fake_run))
    assert serving.load_quorum() == Quorum()


# -- its secret ------------------------------------------------------------------------------


def test_only_who_can_write_to_the_folder_can_read_the_secret(folder: LighthouseDir) -> None:
    first = folder.ensure_secret()
    assert (folder.secret_path.stat().st_mode & 0o777, len(first)) == (0o600, 64)
    assert folder.ensure_secret() == first, "a lighthouse that starts again keeps it: its run knows it"

    folder.secret_path.unlink()
    folder.path.chmod(0o2775)  # as docs/guides/operations.md shares it
    assert folder.ensure_secret() != first
    assert folder.secret_path.stat().st_mode & 0o777 == 0o640


def test_a_lighthouse_that_asks_for_no_secret_is_told_none(folder: LighthouseDir) -> None:
    """One of version 1.4, which was started where a newer one had been."""
    folder.ensure_secret()
    url = url_of_server("old")
    folder.publish(replace(PLACE, url=url), "old")
    (named,) = folder.path.glob("name.*")
    named.write_text('{"name": "old"}')
    connection = folder.connect("")
    assert connection is not None
    with connection:
        connection.sendall(b"GET /status HTTP/1.1\r\nHost: here\r\n\r\n")
        assert connection.recv(15) == b"HTTP/1.1 200 OK"
