"""Tests of `launcher/common/exit_causes.py`."""

from __future__ import annotations

import pytest

from launcher.common.exit_causes import Cause, ExitInfo


def test_fields_come_back_as_they_were() -> None:
    one = ExitInfo(cause=Cause.HANG, error="x", is_mistake=True)
    assert ExitInfo.from_event(one.as_fields()) == one
    assert ExitInfo.from_event({"cause": "OF_A_LATER_VERSION"}).cause is Cause.UNKNOWN


@pytest.mark.parametrize(
    ("reason", "cause"),
    [
        ("rank 0 (pid 7) was killed by SIGKILL", Cause.CRASH),
        ("rank 0 (pid 7) exited with code 1: CUDA out of memory", Cause.OUT_OF_MEMORY),
        ("hung: did not join the quorum that others waited 9 s for", Cause.HANG),
        ("unfit node: the fan is off", Cause.UNFIT_NODE),
        ("its time limit is near", Cause.TIME_LIMIT),
        ("rank 0 (pid 7) exited: a gradient of step 7 is infinite", Cause.NOT_FINITE),
    ],
)
def test_version_1_0_wrote_a_sentence_alone(reason: str, cause: Cause) -> None:
    assert ExitInfo.from_event({"reason": reason}).cause is cause
