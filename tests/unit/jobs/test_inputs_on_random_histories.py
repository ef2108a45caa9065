"""Every task trains with the inputs of its run, whatever the user does in between.

The resolution of the settings, the run's creation, `scale`, a task's start and its imports are the real code. `Inputs`
is the model: what the rule predicts from the user's commands alone.
"""

import importlib
import os
import random
import sys
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from launcher import start
from launcher.common.errors import UsageError
from launcher.config.copy_finder import CopyFinder
from launcher.config.run_record import RunRecord
from launcher.config.sbatch_inputs import to_task_env
from launcher.creation.task_record import Task
from launcher.jobs import scale
from launcher.replica_group.guardian_requests import resubmit
from launcher.run.directory import RunDir
from launcher.run.group_count import read_group_count
from launcher.slurm.commands import Slurm
from launcher.slurm.slurm_records import Job
from tests.support import resumes

NAMES = ("MY_A", "MY_B")
#: A variable that is only exported, so that a run cannot store it.
EXPORTED = "MY_EXPORT"


@dataclass(frozen=True, kw_only=True)
class Inputs:
    weight: int
    """The value in the user's module."""
    rate: float
    """The value in the config file."""
    variables: dict[str, str]
    groups: int


@dataclass
class Run:
    submitted: resumes.Submitted
    inputs: Inputs
    shell: dict[str, str]
    job_env: dict[str, str]
    """The environment that Slurm has stored for its latest task."""


class History:
    def __init__(self, seed, monkeypatch):
        self.random = random.Random(seed)
        self.monkeypatch = monkeypatch
        self.runs = []
        self.edit()
        self.open_shell()
        self.submit()

    def _some_variables(self, names):
        return {name: str(self.random.randrange(1000)) for name in names if self.random.random() < 0.6}

    def edit(self):
        self.weight, self.rate = self.random.randrange(3), self.random.choice([1e-4, 2e-4, 3e-4])
        self.profile = self._some_variables(NAMES)
        Path("my_loss.py").write_text(f"WEIGHT = {self.weight}\n")
        Path("c.toml").write_text(resumes.CONFIG.replace("8e-4", str(self.rate)))
        Path("mine.yaml").write_text(f"variables: {self.profile}\n")

    def open_shell(self):
        self.shell = self._some_variables([*NAMES, EXPORTED]) | self.random.choice([{}, {"TFT_PROFILE": "mine.yaml"}])

    def _profile_variables(self):
        return {name: self.shell.get(name, text) for name, text in self.profile.items()}

    def _create(self, inputs, **options):
        submitted = resumes.submit(env=self.shell, **options)
        job_env = self.shell | to_task_env(RunRecord.load(submitted.run).settings, self.shell)
        job_env |= {"SLURM_ARRAY_JOB_ID": str(submitted.run.array_job_id), "SLURM_ARRAY_TASK_ID": "0"}
        self.runs.append(run := Run(submitted, inputs, self.shell, job_env))
        self._check_task(run)
        submitted.save(submitted.run.manifest().initial_step + 1)

    def submit(self):
        inputs = Inputs(weight=self.weight, rate=self.rate, variables=self._profile_variables(), groups=2)
        self._create(inputs, profile="mine.yaml", replicas=2)

    def resume(self):
        old = self.random.choice(self.runs)
        code, profile = self.random.choice(["", "saved", "current"]), self.random.choice(["", "mine.yaml"])
        options = {"resume": old.submitted.name, "code": code, "profile": profile}
        if not code and self.weight != old.inputs.weight:
            with pytest.raises(UsageError, match="--code saved"):
                resumes.submit(env=self.shell, **options)
            return
        weight = self.weight if code == "current" else old.inputs.weight
        variables = self._profile_variables() if profile else old.inputs.variables
        self._create(replace(old.inputs, weight=weight, variables=variables), **options)

    def replay(self):
        old = self.random.choice(self.runs)
        self._create(replace(old.inputs, groups=1), replay=old.submitted.name, replicas=1)

    def requeue(self):
        self._check_task(self.random.choice(self.runs), SLURM_RESTART_COUNT="1")

    def scale(self):
        run = self.random.choice(self.runs)
        files, groups = run.submitted.run, self.random.randint(1, 4)
        peer_env = self._start(run.job_env)
        job = Job(job_id=1, array_job_id=files.array_job_id, task=0, state="RUNNING", node="w0", reason="")
        jobs = [replace(job, task=task) for task in range(run.inputs.groups)]

        def submit_to_run(slurm, *arguments):
            run.job_env = {**slurm._env, "SLURM_ARRAY_JOB_ID": "900", "SLURM_ARRAY_TASK_ID": str(groups - 1)}

        def query_groups(files, request, replicas, seconds):
            context = SimpleNamespace(run=files, replica=replicas[0], manifest=files.manifest())
            with self.monkeypatch.context() as patch:
                patch.setattr(os, "environ", peer_env)
                return {replicas[0]: resubmit(context, request)} if request["do"] == "resubmit" else {}

        with self.monkeypatch.context() as patch:
            patch.setattr(os, "environ", {**os.environ, **self.shell})
            patch.setattr("launcher.run.mailbox.query_groups", query_groups)
            patch.setattr(scale, "require_permission", lambda *_: None)
            patch.setattr(scale, "_nodes_to_avoid", lambda *_: [])
            patch.setattr(Slurm, "tasks", lambda *_: jobs)
            patch.setattr(Slurm, "task_fields", lambda slurm, names: {name: {} for name in names})
            patch.setattr(Slurm, "batch_script", lambda *_: "#!/bin/sh\n")
            patch.setattr(Slurm, "excluded_nodes", lambda *_: [])
            patch.setattr(Slurm, "cancel", lambda *_: None)
            patch.setattr(Slurm, "submit_to_run", submit_to_run)
            scale.scale(files, groups, Slurm(), print)
        run.inputs = replace(run.inputs, groups=groups)
        self._check_task(run)

    def _start(self, job_env):
        env = dict(job_env)
        for changes in start.prepare_task(Task(mode="replica", words=(), script="", env=env)):
            list(start._apply(changes, env))
        return env

    def _check_task(self, run, **variables):
        env = self._start(run.job_env | variables)
        files = RunDir(Path(env["LAUNCHER_RUN"]))
        assert files.name == run.submitted.name
        exported = {name: text for name, text in run.shell.items() if name in (*NAMES, EXPORTED)}
        assert replace(run.inputs, variables=exported | run.inputs.variables) == Inputs(
            weight=self._import_module(files).WEIGHT,
            rate=resumes.Submitted(files, "").config.optimizer.lr,
            variables={name: env[name] for name in (*NAMES, EXPORTED) if name in env},
            groups=read_group_count(files, files.manifest().group_size),
        )

    def _import_module(self, files):
        finder = CopyFinder(files)
        finder.refresh()
        with self.monkeypatch.context() as patch:
            patch.setattr(sys, "meta_path", [finder, *sys.meta_path])
            patch.setattr(sys, "dont_write_bytecode", True)
            patch.syspath_prepend(Path.cwd())
            importlib.import_module("my_loss")
        return sys.modules.pop("my_loss")


@pytest.mark.parametrize("seed", range(8))
def test_every_task_trains_with_the_inputs_that_the_rule_predicts(tmp_path, monkeypatch, seed):
    resumes.set_up(tmp_path, monkeypatch)
    monkeypatch.setattr("launcher.jobs.resume_notes.active_run_warning", lambda *_: "")
    monkeypatch.setattr("launcher.run.run_code.pin_code", lambda run: None)
    history = History(seed, monkeypatch)
    actions = ["edit", "open_shell", "submit", "resume", "resume", "replay", "requeue", "scale"]
    for action in history.random.choices(actions, k=25):
        print(action)
        getattr(history, action)()
