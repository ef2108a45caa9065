"""The state of a run as JSON data, which other users and other versions read."""

from __future__ import annotations

import json
import random
from collections import defaultdict
from pprint import pformat

import pytest

from launcher.tracking.state.run_state import PLACEHOLDER_MANIFEST, RunState
from launcher.tracking.state_encoding import decode, encode
from launcher.tracking.watcher import load_run_state
from tests.support.finding_scenes import SNAPSHOT_BY_FINDING


def round_trip(state):
    return decode(json.loads(json.dumps(encode(state))), state.manifest)


@pytest.mark.parametrize("finding", SNAPSHOT_BY_FINDING)
def test_state_with_any_finding_is_restored(finding):
    state = SNAPSHOT_BY_FINDING[finding]().state
    restored = round_trip(state)
    assert json.dumps(encode(restored)) == json.dumps(encode(state))  # NaN is not equal to itself.
    assert restored.groups.keys() == state.groups.keys()


def test_restored_state_is_equal_and_shares_its_incidents(recorded_run):
    state = load_run_state(recorded_run)
    restored = round_trip(state)
    assert pformat(restored, width=1) == pformat(state, width=1)  # Unlike repr, this sorts sets.
    assert restored.last_incident[1] is restored.incidents[-1]


def test_field_of_another_version_is_ignored_or_gets_its_default():
    data = encode(RunState(step=7, steps_repeated=2))
    fields = data["objects"][-1]
    del fields["steps_repeated"], fields["incidents"]
    fields["added_later"] = {"UnknownClass": 0}
    assert decode(data, PLACEHOLDER_MANIFEST) == RunState(step=7)


@pytest.mark.parametrize("value", [random.Random(0), defaultdict(list)])
def test_value_that_would_not_be_restored_is_rejected(value):
    with pytest.raises(TypeError, match="cannot contain"):
        encode([value])


@pytest.mark.parametrize("name", ["Random", "os.system", "RunDir", "Watcher"])
def test_only_classes_of_the_state_are_created(name):
    with pytest.raises(KeyError):
        decode({"value": {name: 0}, "objects": [{}]}, PLACEHOLDER_MANIFEST)
