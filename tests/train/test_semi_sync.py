"""LocalSGD and DiLoCo among groups that come and go, beside what torchft does by itself."""

from __future__ import annotations

import json
import signal
import types
import weakref
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from launcher.common.exit_causes import Cause
from launcher.common.system import wait_until
from tests.support.quorum import FakeManager, FakePeers, lighthouse

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("cpu"), pytest.mark.filterwarnings("default")]
Make = Callable[..., Any]


def told(folder: Path) -> dict[str, list[tuple[int, Any]]]:
    """What a run has told since the last time, by kind: the step, and a loss or a hash."""
    log = folder / "run.jsonl"
    found = defaultdict(list)
    for event in map(json.loads, log.read_text().splitlines()):
        if value := event.get("loss") or event.get("hash"):
            found[event["kind"]].append((event["step"], value))
    log.write_text("")
    return found


class Peers(FakeManager):
    """In a quorum with groups that sync, too. The first ``failures`` syncs fail."""

    def __init__(self, *, failures: int = 0) -> None:
        super().__init__()
        self._failures = failures
        self.mean: float | None = None
        """What the others have made of all weights."""
        self.on_quorum: Callable[[], object] = lambda: None

    def start_quorum(self) -> None:
        super().start_quorum()
        self.on_quorum()

    def add_others(self, total: Any, operation: Any) -> None:
        if operation is None and self.mean is not None:
            total.fill_(self.mean)

    def should_commit(self) -> bool:
        if self._failures:
            self._failures -= 1
            self.error = RuntimeError("the sync has failed")
        return super().should_commit()


def local_sgd(manager: Any, every: int = 4) -> tuple[Any, Callable[[], None]]:
    """(the method, a function that trains one step)."""
    import torch
    from torchft.local_sgd import LocalSGD

    model = torch.nn.Linear(2, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    method = LocalSGD(manager, model, optimizer, every)
    return method, lambda: _step(model, optimizer)


def diloco(manager: Any, every: int = 8, fragments: int = 2, **more: Any) -> tuple[Any, Callable[[], None]]:
    import torch
    from torchft.local_sgd import DiLoCo

    model = torch.nn.Sequential(*(torch.nn.Linear(2, 2, bias=False) for _ in range(fragments)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    outer = [torch.optim.SGD(part.parameters(), lr=0.7, momentum=0.9) for part in model]
    method = DiLoCo(manager, list(model), optimizer, outer, every, **more)
    method._model = model
    return method, lambda: _step(model, optimizer)


def _step(model: Any, optimizer: Any) -> None:
    import torch

    model(torch.ones(1, 2)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()


def syncs_of(method: Any) -> Any:
    """The kit's view of a method."""
    from launcher.train.semi_sync import WeightSynchronizer

    named = {f"model.{name}": weight for name, weight in method._model.named_parameters()}
    model: Any = types.SimpleNamespace(module=method._model, named_state=lambda *_: named, add_state=lambda *_: None)
    return WeightSynchronizer(method, model, method._manager.start_quorum, lambda: None)


class TestSyncs:
    """When a group syncs, and what all groups have in common then."""

    def test_upstream_a_group_that_joins_trains_a_period_for_nothing(self) -> None:
        manager = Peers()
        method, train = local_sgd(manager)
        with method:
            for _ in range(3):
                train()
            assert manager.calls == [], "if it meets the others at once, torchft can decide when to sync"
            train()
        assert manager.calls == ["quorum", "commit"]

    @pytest.mark.parametrize("make", [local_sgd, diloco])
    def test_a_group_that_joins_takes_part_in_the_sync_of_the_others(self, make: Any) -> None:
        manager = Peers()
        syncs = syncs_of(make(manager)[0])
        syncs.start_sync()
        assert syncs.advance(4)
        assert manager.calls == ["commit"]
        assert [syncs.advance(step) for step in range(5, 9)] == [False, False, False, True]
        assert manager.calls == ["commit", "quorum", "commit"]

    def test_in_an_overlapped_sync_it_takes_the_result_with_them(self) -> None:
        """They have sent a fragment, and take it after two more steps."""
        manager = Peers()
        syncs = syncs_of(diloco(manager, fragment_sync_delay=2)[0])
        syncs.start_sync()
        assert [syncs.advance(step) for step in range(2, 9)] == [False, False, True, False, False, False, True]
        assert manager.calls == ["commit", "quorum", "commit"]

    @pytest.mark.parametrize(("delay", "done"), [(0, 8), (0, 11), (1, 10), (1, 11), (2, 9), (2, 11)])
    def test_syncs_are_at_the_same_steps_after_a_checkpoint_between_two_of_them(self, delay: int, done: int) -> None:
        """Otherwise what is learnt after the last sync would be lost. A fragment must be sent before it is taken."""
        manager = Peers()
        syncs = syncs_of(diloco(manager, fragment_sync_delay=delay)[0])
        assert [step for step in range(done + 1, 17) if syncs.advance(step)] == [
            step for step in (12, 16) if step > done
        ]
        assert manager.calls == ["quorum", "commit"] * (2 if done < 12 else 1)

    def test_the_weights_in_common_of_local_sgd_are_the_models(self) -> None:
        method, _ = local_sgd(Peers())
        found = syncs_of(method).global_weight_tensors()
        assert [id(weight) for weight in found] == [id(weight) for weight in method._model.parameters()]

    def test_those_of_diloco_are_beside_what_a_group_has_learnt_by_itself(self) -> None:
        """Its own weights differ, of the other fragment and with alpha also of this one."""
        import torch

        from launcher.train.weight_hash import weight_hash

        hashes = []
        own = []
        for learns in (1.0, 2.0):
            torch.manual_seed(0)
            manager = Peers()
            method, train = diloco(manager, fragment_update_alpha=0.5)
            syncs = syncs_of(method)
            method._local_optimizer.param_groups[0]["lr"] *= learns
            manager.mean = 0.5

            for step in range(1, 5):
                train()
                syncs.advance(step)
            assert manager.current_step() == 1
            before = [weight.detach().clone() for weight in method._model.parameters()]
            with syncs.use_global_weights():
                assert all(map(torch.equal, syncs.global_weight_tensors(), method._model.parameters()))
                hashes.append(weight_hash(syncs.global_weight_tensors()))

            own.append(weight_hash(method._model.parameters()))
            assert all(map(torch.equal, before, method._model.parameters()))

        assert hashes[0] == hashes[1]
        assert own[0] != own[1]


LOCAL_SGD = ("--fault_tolerance.semi_sync_method=local_sgd", "--fault_tolerance.sync_steps=2")
DILOCO = ("--fault_tolerance.semi_sync_method=diloco", "--fault_tolerance.sync_steps=2")
STREAMING = (*DILOCO, "--fault_tolerance.num_fragments=2", "--fault_tolerance.fragment_update_alpha=0.5")
SAVES = ("--checkpoint.enable", "--checkpoint.interval=2")


@pytest.mark.usefixtures("one_rank")
class TestTrainer:
    """Short runs of one rank, with stand-ins for the other groups."""

    @pytest.fixture
    def group(self, trainer: Make, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
        """Makes the trainer of a replica group."""
        from launcher.train.semi_sync import SemiSyncMembership, SemiSyncTrainer

        def group(*flags: str, name: str = "run", manager: FakeManager | None = None) -> Any:
            monkeypatch.setattr(SemiSyncMembership, "_create_manager", lambda self: manager or Peers())
            enabled = ("--fault_tolerance.enable", "--fault_tolerance.group_size=1")
            made = trainer(*enabled, *flags, name=name, kind=SemiSyncTrainer)
            made._membership._process_group = FakePeers()
            return made

        return group

    @pytest.mark.parametrize("method", [LOCAL_SGD, DILOCO])
    def test_a_run_goes_on_from_its_checkpoint_as_if_nothing_had_happened(
        self, group: Make, tmp_path: Path, method: tuple[str, ...]
    ) -> None:
        """With one group. Of several, each goes on with the optimizer of the one that has saved."""
        group(*method, *SAVES).run()

        before = told(tmp_path)
        last = tmp_path / "run" / "checkpoint" / "step-4"
        last.rename(last.with_name("lost"))
        group(*method, *SAVES).run()

        after = told(tmp_path)
        assert after["metrics"] == before["metrics"][2:]
        assert after["weights"] == before["weights"][1:]
        assert last.is_dir()

    def test_a_checkpoint_has_the_global_weights_and_validation_uses_them(self, group: Make, tmp_path: Path) -> None:
        import torch

        from launcher.train.checkpoint import load
        from launcher.train.weight_hash import weight_hash

        sizes = ("--validation.seq_len=16", "--validation.local_batch_size=2", "--validation.freq=4")
        validates = ("--validation.enable", f"--validation.dataset={tmp_path}/data", "--validation.steps=1", *sizes)
        made = group(*STREAMING, *SAVES, *validates)
        made.run()

        (samples,) = made._validation._sets.values()
        weights = list(made._model.module.parameters())
        own = [weight.detach().clone() for weight in weights]
        with made._synchronizer.use_global_weights():
            common = [weight.detach().clone() for weight in weights]
            loss = made._model.evaluate(torch.from_numpy(samples.batch(0, 2))).item() / 32
            fingerprint = weight_hash(weights)

        load(made._model.named_state(0, 0), tmp_path / "run" / "checkpoint" / "step-4")
        assert all(map(torch.equal, common, weights))
        assert not all(map(torch.equal, common, own))

        found = told(tmp_path)
        assert found["validation"] == [(4, pytest.approx(loss))]
        assert found["weights"][-1][1] == fingerprint

    def test_a_training_goes_on_with_another_method_and_more_groups(
        self, trainer: Make, group: Make, tmp_path: Path
    ) -> None:
        """And with syncs at the usual steps, so that the last step ends with one."""
        trainer(*SAVES, "--training.steps=1").run()
        manager = Peers()
        made = group(*DILOCO, *SAVES, "--fault_tolerance.group_size=2", manager=manager)
        made.run()
        assert manager.calls == ["quorum", "quorum", "commit", "quorum", "commit", "quorum", "commit"]
        assert [step for step, _ in told(tmp_path)["metrics"]] == [1, 2, 3, 4]

        trainer(*SAVES, "--training.steps=5").run()
        assert [step for step, _ in told(tmp_path)["metrics"]] == [5]

    def test_a_run_that_goes_on_too_late_for_its_last_sync_syncs_after_its_last_step(
        self, trainer: Make, group: Make, tmp_path: Path
    ) -> None:
        """The others send a fragment two steps before they take it."""
        trainer(*SAVES, "--training.steps=3").run()
        told(tmp_path)
        manager = Peers()
        late = ("--fault_tolerance.sync_steps=4", "--fault_tolerance.fragment_sync_delay=2")
        group(*DILOCO, *late, *SAVES, manager=manager).run()

        assert [step for step, _ in told(tmp_path)["metrics"]] == [4]
        assert manager.calls[-2:] == ["quorum", "commit"]
        assert (tmp_path / "run" / "checkpoint" / "step-4").is_dir()

    def test_if_the_last_sync_fails_its_steps_are_repeated(self, group: Make, tmp_path: Path) -> None:
        manager = Peers()
        made = group(*DILOCO, *SAVES, manager=manager)

        def fail_once() -> None:
            if manager.current_step() == 2 and manager.calls.count("failed") == 0:
                manager._failures = 1

        manager.on_quorum = fail_once
        made.run()
        assert [step for step, _ in told(tmp_path)["metrics"]] == [1, 2, 3, 4, 3, 4]
        assert (tmp_path / "run" / "checkpoint" / "step-4").is_dir()

    def test_an_infinite_gradient_is_no_reason_to_give_up_the_run(self, group: Make) -> None:
        """The other groups do not have it. This one may go on with their weights."""
        import torch

        made = group(*LOCAL_SGD)
        with torch.no_grad():
            next(made._model.module.parameters())[:] = float("inf")
        with pytest.raises(SystemExit, match="a gradient of step 1 is infinite") as end:
            made.run()
        assert end.value.exit_info.cause is Cause.NOT_FINITE  # type: ignore[attr-defined]

    @pytest.mark.parametrize(
        ("method", "syncs"),
        [(LOCAL_SGD, 1), (DILOCO, 1), ((*DILOCO, "--fault_tolerance.num_fragments=2"), 2)],
        ids=["local-sgd", "diloco", "fragments"],
    )
    def test_groups_of_a_cancelled_run_sync_the_whole_model_and_the_first_saves(
        self, group: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: tuple[str, ...], syncs: int
    ) -> None:
        """Or all that they have learnt since the newest checkpoint would be lost."""
        monkeypatch.setenv("TFT_ENDING", str(tmp_path / "ending"))
        (tmp_path / "ending").touch()
        manager = Peers()
        steps = ("--training.steps=8", "--fault_tolerance.sync_steps=8")
        made = group(*method, *steps, "--checkpoint.enable", manager=manager)
        made._model.optimizer.register_step_post_hook(lambda *_: signal.raise_signal(signal.SIGTERM))
        manager.groups = 2

        made.run()

        assert [path.name for path in (tmp_path / "run" / "checkpoint").iterdir()] == ["step-2"]
        assert manager.calls == ["quorum", "commit", *syncs * ["quorum", "commit"]]

    def test_a_group_does_not_leave_while_a_fragment_is_on_its_way(self, group: Make) -> None:
        """The others would lose what they have learnt for it."""
        manager = Peers()
        delayed = ("--fault_tolerance.sync_steps=4", "--fault_tolerance.fragment_sync_delay=2")
        made = group(*DILOCO, *delayed, manager=manager)
        manager.groups = 2

        def leave_when_it_is_sent(*_: object) -> None:
            if made._manager.current_step() == 2:
                signal.raise_signal(signal.SIGTERM)

        made._model.optimizer.register_step_post_hook(leave_when_it_is_sent)
        made.run()
        assert manager.calls[-2:] == ["quorum", "commit"]
        assert made._manager.current_step() == 4

    @pytest.mark.parametrize("method", [LOCAL_SGD, DILOCO])
    def test_before_each_sync_the_guardian_learns_how_long_it_may_take(
        self, group: Make, tmp_path: Path, method: tuple[str, ...]
    ) -> None:
        """Over a slow network, that is minutes. It would restart all groups if a new one waits for them meanwhile."""
        group(*method).run()
        events = map(json.loads, (tmp_path / "run.jsonl").read_text().splitlines())
        kinds = [event["what"] if event["kind"] == "busy" else event["kind"] for event in events]
        assert [kind for kind in kinds if kind in ("sync", "weights")] == ["sync", "sync", "weights"] * 2

    def test_a_group_that_heals_has_all_that_the_others_know(self, group: Make, tmp_path: Path) -> None:
        """And it takes part in the sync that they have just begun."""
        import torch

        peers, healed = Peers(), Peers()
        sender = group(*DILOCO, "--training.steps=6", manager=peers)
        receiver = group(*DILOCO, "--training.steps=6", name="other", manager=healed)

        def send() -> None:
            if peers.current_step() == 2:
                state = sender._membership._state_for_heal()
                sent.update({**state, "shards": [tensor.clone() for tensor in state["shards"]]})

        def heal() -> None:
            if not receiver._manager.current_step():
                healed.load_state_dict({"step": 2})
                receiver._membership._load_healed_state(sent)

        sent: dict[str, Any] = {}
        peers.on_quorum = send
        sender.run()
        healed.on_quorum = heal
        receiver._membership._process_group.has_trained = True
        receiver.run()
        assert healed.calls == ["quorum", "commit", "quorum", "commit"]
        assert all(map(torch.equal, sender._model.state(), receiver._model.state()))

    def test_all_that_a_heal_has_brought_is_freed(self, group: Make, monkeypatch: pytest.MonkeyPatch) -> None:
        """On a GPU, NCCL needs the memory. torch keeps that of tensors which are freed after its cache was emptied."""
        import torch

        made = group(*DILOCO, manager=Peers())
        state = made._membership._state_for_heal()
        received = [tensor.clone() for tensor in state["shards"]]
        alive = [weakref.ref(tensor) for tensor in received]
        assert alive
        state["shards"] = received
        del received

        left: list[int] = []
        monkeypatch.setattr(made._model, "device", torch.device("cuda"))
        monkeypatch.setattr(torch.accelerator, "synchronize", lambda: None)
        monkeypatch.setattr(
            torch.accelerator, "empty_cache", lambda: left.append(sum(one() is not None for one in alive))
        )
        made._membership._load_healed_state(state)
        assert left == [0]

    def test_of_groups_that_have_read_other_checkpoints_one_heals_from_the_other(
        self, group: Make, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """torchft lets a group heal that has made fewer syncs. Here there is one after each second step."""
        behind, ahead = Peers(), Peers()
        late, made = (group(*LOCAL_SGD, name=name, manager=manager) for name, manager in (("a", behind), ("b", ahead)))
        for trainer, step in ((late, 2), (made, 3)):
            monkeypatch.setattr(trainer._saves, "load", lambda step=step: step)
            assert not trainer._try_join_quorum(), "it asks for another quorum"
        assert behind.current_step() == 1
        assert ahead.current_step() == 2

        late._membership._load_healed_state(made._membership._state_for_heal())
        assert late._manager.current_step() == 3, "its first sync is that of the others"


@pytest.mark.usefixtures("one_rank")
def test_the_transfer_takes_no_sharded_state_of_diloco() -> None:
    """If it does, `TrainerManager.register_state_dict_fn` may go."""
    import torch
    import torch.distributed as dist
    from torch.distributed.fsdp import fully_shard

    from launcher.train.healing import StateOffer

    model = torch.nn.Linear(2, 2)
    fully_shard(model, mesh=dist.init_device_mesh("cpu", (1,)))
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9)
    for weight in model.parameters():
        weight.grad = torch.ones_like(weight)
    outer.step()

    offer = StateOffer(1, outer.state_dict())
    with pytest.raises(RuntimeError, match="not supported for tensor subclasses"):
        offer.read_chunk(offer.content[0], torch.empty(100, dtype=torch.uint8)).numpy()


class TestPatience:
    """Why the lighthouse of a semi-sync run waits so long for groups that live."""

    def quorum(self, join_timeout_ms: int) -> list[str]:
        """Who is in the quorum when a group has waited to join, and one is a little slower."""
        import contextlib
        import threading
        from datetime import timedelta

        from torchft.coordination import LighthouseClient

        found: dict[str, list[str]] = {}

        def client() -> Any:
            return LighthouseClient(address, connect_timeout=timedelta(seconds=5))

        def ask(name: str) -> None:
            limit = timedelta(seconds=1 if name == "slow" else 20)  # the slow one comes last, or waits in vain
            with contextlib.suppress(TimeoutError, RuntimeError):
                quorum = client().quorum(name, limit, address="x", store_address="y")
                found[name] = sorted(member.replica_id for member in quorum.participants)

        patience = {"join_timeout_ms": join_timeout_ms, "heartbeat_timeout_ms": 20_000, "quorum_tick_ms": 20}
        with lighthouse(**patience) as address:
            heart = client()
            asking = {}
            for names, pause in ((["new"], 2.0), (["a", "b"], 1.5), (["slow"], 0.0)):
                for name in ("new", "a", "b", "slow"):
                    heart.heartbeat(name)
                for name in names:
                    asking[name] = threading.Thread(target=ask, args=(name,))
                    asking[name].start()
                wait_until(lambda: "a" in found, pause)

            for thread in asking.values():
                thread.join(20)
            return found["a"]

    def test_a_group_that_waits_to_join_uses_up_the_patience_for_slower_ones(self) -> None:
        with ThreadPoolExecutor() as pool:
            short, long = pool.map(self.quorum, (2000, 60_000))
        assert short == ["a", "b", "new"], "the slow one comes less than 2 s after the others, and is left out"
        assert long == ["a", "b", "new", "slow"]
