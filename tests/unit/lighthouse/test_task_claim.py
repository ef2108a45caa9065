"""The lighthouse that an array gets after it has waited in the queue."""

import getpass
import os

import pytest

from launcher.common.errors import UsageError
from launcher.common.locks import acquire_lock
from launcher.config.settings import Settings
from launcher.lighthouse import single_run
from launcher.lighthouse.discovery import NoLighthouseError
from launcher.lighthouse.registry import Address, LighthouseDir, TakeoverTerms
from launcher.lighthouse.relay import Relay
from launcher.lighthouse.task_claim import claim_lighthouse
from launcher.run.directory import Outputs
from launcher.slurm.commands import Slurm
from tests.support.fake_sleep import replace_sleep

DEAD_URL = "http://127.0.0.1:1"


@pytest.fixture
def publish(tmp_path):
    def publish(host, *, is_up=True, with_run=False, is_hosted=False):
        url = f"http://127.0.0.1:{Relay(lambda: None, name=host).port}" if is_up else DEAD_URL
        user = getpass.getuser()
        address = Address(url=url, host=host, pid=1, identity="", user=user, with_run=with_run)
        folder = LighthouseDir(Outputs(tmp_path).lighthouses / host)
        folder.publish(address, host, terms=TakeoverTerms(user=user, heartbeat_ms=1500, is_hosted=is_hosted))
        return folder

    return publish


@pytest.fixture
def claim(tmp_path, fake_run, monkeypatch):
    """Claim a lighthouse and return its name. Every array stays in the queue."""
    monkeypatch.setattr("shutil.which", lambda name: name)
    monkeypatch.setattr(LighthouseDir, "_wait_for_run_end", lambda *_: False)
    monkeypatch.setattr(single_run, "REQUEST_TIMEOUT_SECONDS", 0)
    monkeypatch.chdir(tmp_path)
    replace_sleep(monkeypatch, lambda seconds: None)

    def claim(array=50, url=""):
        settings = Settings(outputs=tmp_path, start_wait=0, lighthouse=url, lighthouse_port=1)
        _, folder = claim_lighthouse(settings, array, "hsdp", "localhost", Slurm(fake_run))
        assert folder.current_claim().run == array
        return folder.name

    return claim


def test_arrays_prefer_the_submitting_host_and_then_any_idle_lighthouse(publish, claim):
    publish("a-lost", is_up=False)
    publish("another")
    publish("localhost")
    assert [claim(array) for array in (50, 51, 52, 51)] == ["localhost", "another", "a-lost", "another"]
    assert claim(53) == "tft-53"


@pytest.mark.parametrize("problem", ["no response", "lost login node", "firewall"])
def test_replica_group_hosts_the_second_lighthouse_if_no_other_can_be_reached(publish, claim, problem):
    busy = publish("login", is_up=problem != "lost login node")
    if problem == "firewall":
        publish("tft-51", is_up=False, with_run=True)

    assert [claim(array) for array in (50, 51, 51)] == ["login", "tft-51", "tft-51"]

    second = LighthouseDir(busy.path.with_name("tft-51"))
    assert (second.address(), second.takeover_terms().user) == (None, getpass.getuser())
    assert second.connect(busy.address().url) is None, "the two runs must never share a quorum"
    assert (busy.current_claim().run, list(busy.pop_requests())) == (50, [])


def test_busy_lighthouse_of_a_single_run_does_not_suggest_cancelling_that_run(publish, claim):
    url = publish("submitted", with_run=True).address().url
    claim(50, url)
    with pytest.raises(UsageError, match="already serves run tft-50") as error:
        claim(51, url)
    assert "cancel" not in str(error.value)

    publish("login")
    assert claim(51) == "login", "the advice works"


def test_task_follows_the_choice_of_an_earlier_task(publish, claim):
    publish("another", is_up=False)
    assert claim() == "another"
    publish("localhost")
    assert claim() == "another"


@pytest.mark.parametrize("url", ["", DEAD_URL])
@pytest.mark.parametrize("loss", ["power loss", "reboot", "takeover by an earlier run"])
def test_lost_lighthouse_is_claimed_for_a_takeover(publish, claim, loss, url):
    folder = publish("login", is_up=False)
    if loss == "takeover by an earlier run":
        publish("login", is_up=False, with_run=True, is_hosted=True)
    if loss != "power loss":
        folder.withdraw(folder.latest_generation())
    assert claim(url=url) == "login"


def test_stopped_lighthouses_and_those_of_single_runs_are_not_claimed(publish, claim):
    publish("stopped", is_up=False).forbid_takeover(1)
    publish("submitted", with_run=True)
    with pytest.raises(NoLighthouseError):
        claim()


def test_live_lighthouse_behind_a_firewall_is_an_error(publish, claim, monkeypatch):
    folder = publish("login", is_up=False)
    os.utime(folder.path / "address.1.json", (0, 0))
    replace_sleep(monkeypatch, lambda seconds: folder.write_heartbeat(1))
    with pytest.raises(NoLighthouseError, match=r"cannot be reached.*lighthouse status --outputs "):
        claim()


def test_next_array_leaves_a_failed_run_its_guardian_until_that_has_sent_its_alerts(publish, claim, run, monkeypatch):
    monkeypatch.setattr(LighthouseDir, "_wait_for_run_end", lambda *_: True)
    publish("login")
    claim(50)
    with acquire_lock(run.guardian_lock):
        assert claim(51) == "tft-51"
    assert claim(52) == "login"
