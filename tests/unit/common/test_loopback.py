"""A kernel that cannot keep other users out is reported before a run starts, with the setting that accepts it."""

from unittest import mock

import pytest

from launcher.common import loopback
from launcher.common.errors import UsageError
from launcher.config.setting_layers import resolve_settings
from launcher.creation.run_creation import check_run
from launcher.lighthouse import LighthouseDir
from launcher.lighthouse.supervisor import Supervisor
from launcher.node.health_check import check_node
from launcher.run.directory import Outputs
from launcher.tools import doctor
from launcher.tools.check_result import FAILED
from launcher.train.gate.process import Gate

ADVICE = "TFT_TRUST_LOCAL_USERS=on"


class ChecksPassedError(Exception):
    pass


@pytest.fixture
def ignored_key(monkeypatch):
    """The kernel accepts a key and ignores it, as gVisor does."""
    monkeypatch.setattr(loopback, "require_tcp_key", lambda sock, key: None)


def test_this_kernel_passes_the_self_test():
    assert loopback.kernel_problem() is None


@pytest.mark.parametrize(
    ("function", "error", "missing"),
    [
        pytest.param("require_tcp_key", None, "TCP_MD5SIG", id="key has no effect"),
        pytest.param("require_tcp_key", OSError, "TCP_MD5SIG", id="key is rejected"),
        pytest.param("_query_socket", OSError, "tcp_diag", id="no diagnostics"),
    ],
)
def test_self_test_names_what_is_missing_and_the_setting(monkeypatch, function, error, missing):
    monkeypatch.setattr(loopback, function, mock.Mock(side_effect=error))
    assert missing in loopback.kernel_problem()
    assert ADVICE in loopback.kernel_problem()


@pytest.mark.usefixtures("ignored_key")
def test_submit_doctor_node_lighthouse_and_rank_all_reject_such_a_kernel(tmp_path):
    settings = resolve_settings({"replicas": 2, "outputs": tmp_path, "config": "configs/debug-cpu.toml"}, {})
    with pytest.raises(UsageError, match=ADVICE):
        check_run(settings, mock.Mock())
    (result,) = doctor.run_check("training", lambda: doctor.check_training_config(settings))
    assert (result.status, ADVICE in result.message) == (FAILED, True)
    assert ADVICE in check_node("cpu", 0, guards_loopback=settings.guards_loopback)
    with pytest.raises(UsageError, match=ADVICE):
        Supervisor(LighthouseDir(tmp_path), Outputs(tmp_path), host="h", port=1, heartbeat_ms=1)
    with pytest.raises(UsageError, match=ADVICE):
        Gate(b"key")


@pytest.mark.usefixtures("ignored_key")
@pytest.mark.parametrize("change", [{"trust_local_users": "on"}, {"script": "train.py", "python": "python3"}])
def test_run_that_trusts_local_users_or_has_no_ports_of_the_kit_is_accepted(tmp_path, change):
    settings = resolve_settings({"outputs": tmp_path}, {}).model_copy(update=change)
    with pytest.raises(ChecksPassedError):
        check_run(settings, mock.Mock(side_effect=ChecksPassedError))
    assert check_node("cpu", 0, guards_loopback=settings.guards_loopback) is None


@pytest.mark.usefixtures("ignored_key")
def test_lighthouse_accepts_such_a_kernel_with_the_variable(tmp_path, monkeypatch):
    monkeypatch.setenv(*ADVICE.split("="))
    assert Supervisor(LighthouseDir(tmp_path), Outputs(tmp_path), host="h", port=1, heartbeat_ms=1)._key == b""
