"""Tests of finding the training loss in the logs of common trainers."""

from __future__ import annotations

from pathlib import Path

import pytest

from launcher.extras.own_command.processes.loss_in_log import parse_loss, read_latest_loss


@pytest.mark.parametrize(
    ("line", "loss"),
    [
        ("step:  2  loss:  8.07", 8.07),
        ("{'loss': '8.07', 'lr': 1}", 8.07),
        ("iter 0: loss 8.07, time 2ms", 8.07),
        ("Epoch 0: 3/3 [00:01, v_num=0, train_loss=2.5]", 2.5),
        ("step 3 loss: \x1b[32m2.5\x1b[39m grad: 1", 2.5),
        ("lm loss: 1.03E+01 | loss scale: 1.0", 10.3),
        ("step 5 loss: -1.25", -1.25),
        ("step 5 | loss=-0.003", -0.003),
        ("aux_loss: 0.01, loss: 2.5", 2.5),
        ("loss: 2.5, aux_loss: 0.01", 2.5),
        ("val_loss=9.9, train_loss=2.5", 2.5),
        ("step 0: train loss 4.2, val loss 4.3", 4.2),
        ("train/loss: 2.5", 2.5),
        ("z-loss: 0.001 | loss: 2.5", 2.5),
        ("z-loss: 0.001", None),
        ("router/loss: 0.001", None),
        ("z loss: 0.001 | loss: 2.5", None),
        ("lm loss: 2.5 | load balancing loss: 1.1", None),
        ("| lr: 0.0003 | lm_loss: 1.1E+01 | loss scale: 65536.0 |", None),
        ("train/CrossEntropyLoss=9.5", None),
        ("    0:00:00      train_loss:     \n          0.054       ", 0.054),
        ("    0:00:00        val_loss:     \n          0.054       ", None),
        ("loss val: 9.9", None),
        ("loss step 5", None),
        ("{'eval_loss': '1.5'} val loss 4.1", None),
        ("Test: [4/4]  Time: 0.1  Loss:   9.990 ( 9.99)", None),
        ("Test set: Average loss: 9.99, Accuracy: 99%", None),
        ("val/loss: 9.9", None),
        ("Loss_D: 0.6 Loss_G: 1.2", None),  # ambiguous
        ("the loss is fine, and lossless: 5", None),
    ],
)
def test_training_loss_is_parsed_from_documented_forms_and_ambiguous_lines_are_ignored(
    line: str, loss: float | None, tmp_path: Path
) -> None:
    (tmp_path / "log").write_text(f"loss: 77\n{line}\n")
    assert read_latest_loss(str(tmp_path / "log")) == (77 if loss is None else loss)


@pytest.mark.parametrize("line", ["step 5 loss: nan", "{'loss': nan, 'grad_norm': nan}", "loss: -inf"])
def test_nan_or_infinite_loss_is_parsed_from_log_line(line: str) -> None:
    loss = parse_loss(line)
    assert loss is not None
    assert not -1e300 < loss < 1e300
