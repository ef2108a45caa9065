"""Settings: which place wins, what is wrong, and how they reach a run."""

from __future__ import annotations

from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.common.run_kind import RunKind
from launcher.preflight.unused_settings import inapplicable_setting_warnings
from launcher.settings import PROFILES_DIR, Settings, resolve_settings
from tests.support.paths import REPOSITORY


@pytest.fixture(autouse=True)
def _here(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(REPOSITORY)


def write(path: Path, text: str) -> str:
    path.write_text(text)
    return str(path)


def test_flag_over_environment_over_run_file_over_profile_over_default(tmp_path: Path) -> None:
    profile = write(tmp_path / "p.yaml", "partition: p\nqos: p\naccount: p\ninterface: p\n")
    run = write(tmp_path / "r.yaml", f"profile: {profile}\npartition: r\nqos: r\naccount: r\n")
    env = {"SBATCH_PARTITION": "e", "SBATCH_QOS": "e"}

    found = resolve_settings({"config": run, "partition": "f"}, env)
    said = {name: (value, place) for name, value, place in found.explain()}

    assert said["partition"] == ("f", "command line")
    assert said["qos"] == ("e", "$SBATCH_QOS")
    assert said["account"] == ("r", run)
    assert said["interface"] == ("p", profile)
    assert said["device"] == ("cuda", "default")


def test_an_empty_value_takes_a_setting_back(tmp_path: Path) -> None:
    profile = write(tmp_path / "p.yaml", "container: a.sif\naccount: p\ninterface: eth0\nranks_per_node: 4\n")
    env = {"TFT_INTERFACE": "", "SBATCH_ACCOUNT": "e"}
    found = resolve_settings({"container": "", "account": "", "ranks_per_node": "", "config": ""}, env, profile)
    assert (found.container, found.account, found.local_world_size) == ("", "", 8)
    assert found.interface == "eth0", "scripts export variables that may be empty"
    assert ("container", "-", "command line") in found.explain()

    handed = found.task_env({"TFT_CONTAINER": "of the shell"})
    assert (handed["TFT_CONTAINER"], handed["SBATCH_ACCOUNT"]) == ("", ""), (
        "the variables of the shell do not count again"
    )
    assert Settings.from_task_env(handed).container == ""


def test_a_run_on_cpus_needs_no_gpus() -> None:
    found = resolve_settings({"device": "cpu"}, {})
    assert "--gpus-per-node=" in found.to_sbatch_flags(), "the job script asks for 8"
    assert (found.requested_gpus, found.local_world_size) == (0, 8)
    assert "--gpus-per-node=2" in resolve_settings({"device": "cpu", "gpus_per_node": 2}, {}).to_sbatch_flags()


def test_flags_and_variables_of_all_places_are_joined(tmp_path: Path) -> None:
    text = "flags: [--training.steps, 5]\nvariables: {NCCL_DEBUG: INFO, A: file}\n"
    run = write(tmp_path / "r.yaml", text)
    env = {"TFT_EXTRA_ARGS": "--training.seq_len '64 '", "A": "shell"}
    found = resolve_settings({"config": run, "flags": ["--a b"]}, env)
    assert found.flags == ["--training.steps", "5", "--training.seq_len", "64 ", "--a b"]
    handed = found.task_env(env)
    assert (handed["NCCL_DEBUG"], handed.get("A")) == ("INFO", None), "the shell's A is stronger"
    assert resolve_settings({}, {"TFT_EXTRA_ARGS": handed["TFT_EXTRA_ARGS"]}).flags == found.flags


def test_tasks_find_the_same_settings_in_their_environment() -> None:
    config = "a b'c\"$(x)\ny.toml"
    said = {"config": config, "device": "cpu", "ranks_per_node": 2, "modules": "a b"}
    env = {"TFT_RESTARTS": "0"}
    found = resolve_settings(said, env)
    task = Settings.from_task_env(found.task_env(env))
    assert task.config == Path(config)
    assert (task.device, task.local_world_size, task.modules) == ("cpu", 2, ["a", "b"])
    assert task.restarts == 0


def test_ranks_follow_the_gpus_of_the_task() -> None:
    assert Settings.from_task_env({}).local_world_size == 8
    assert Settings.from_task_env({"SLURM_GPUS_ON_NODE": "4"}).local_world_size == 4
    assert Settings.from_task_env({"SLURM_GPUS_ON_NODE": "4", "TFT_RANKS_PER_NODE": "2"}).local_world_size == 2
    assert resolve_settings({}, {"SLURM_GPUS_ON_NODE": "1"}).local_world_size == 8, "of the job in which one submits"


@pytest.mark.parametrize(
    ("text", "env", "words"),
    [
        ("partion: x", {}, "p.yaml: partion .*partition"),
        ("gpus_per_node: many", {}, "p.yaml: gpus_per_node: .*integer.* not 'many'"),
        ("sbatch_flags: --array=1", {}, "--array=1 cannot be set here"),
        ("sbatch_flags: --wait", {}, "--wait cannot be set here"),
        ("sbatch_flags: --gpus-per-task=1", {}, "--gpus-per-task=1 cannot be set here"),
        ("replicas: 1000000000000", {}, "replicas: .*less than or equal to 100000"),
        ("nodes_per_replica: 0", {}, "nodes_per_replica: .*greater than or equal to 1"),
        ("ranks_per_node: 1000000000000", {}, "ranks_per_node: .*less than or equal to 1024"),
        ("", {"TFT_TIME_LIMIT_NOTICE": "-1"}, r"\$TFT_TIME_LIMIT_NOTICE: notice: "),
        ("", {"TFT_TIME_LIMIT_NOTICE": "inf"}, r"\$TFT_TIME_LIMIT_NOTICE: notice: "),
        ("", {"TFT_MIN_STEP_SECONDS": "nan"}, r"\$TFT_MIN_STEP_SECONDS: min_step_seconds: "),
        ("sbatch_flags: --clusters=b", {}, "--clusters=b cannot be set here"),
        ("sbatch_flags: x", {}, "sbatch_flags: x is not a flag; .* --name=value$"),
        ("sbatch_flags: --mem=5G x", {}, "sbatch_flags: x is not a flag; .* --name=value$"),
        ("outputs: $GONE/runs", {}, r"p.yaml: outputs: \$GONE is empty or not set; export it"),
        ("container: $IMAGES/a.sif", {"IMAGES": ""}, r"\$IMAGES is empty or not set"),
        ("flags: [--training.dataset_path, '${GONE}/c4']", {}, r"flags: \$GONE is empty or not set"),
        ("variables: {A: '$SLURM_JOB_ID'}", {"SLURM_JOB_ID": "5"}, r"variables: \$SLURM_JOB_ID is empty or not set"),
        ("name: $(whoami)", {}, r"name: \$\( is shell syntax"),
        ("", {"TFT_OUTPUTS": "$GONE/runs"}, r"\$TFT_OUTPUTS: outputs: \$GONE is empty or not set"),
        ("hang_after: none", {}, "hang_after: .*integer.* not 'none'"),
        ("flags: {a: b}", {"TFT_EXTRA_ARGS": "--c"}, "p.yaml: flags: .*valid list"),
        ("variables: A=1", {}, "p.yaml: variables: .*valid dict"),
        ("variables: {TFT_DEVICE: cpu}", {}, "instead of TFT_DEVICE, use the setting `device`"),
        ("variables: {A B: c}", {}, "'A B' is not a valid variable name"),
        ("lighthouse_port: 70000", {}, "less than or equal to 65535, not '70000'"),
        ("variables: {HF_TOKEN: hf_x}", {}, "HF_TOKEN looks like a secret; export it in your shell"),
        ("variables: {hf_token: hf_x}", {}, "hf_token looks like a secret"),
        ("a: [", {}, "p.yaml is not valid YAML: .*line 1"),
        ("```yaml\nname: a\n```", {}, "p.yaml is not valid YAML: remove the Markdown code fences .```"),
        ("name: \u201ca\u201d", {}, 'p.yaml is not valid YAML: use "straight quotes"'),
        ("name: a\nname: b", {}, "duplicate key name"),
        ("- a", {}, "must contain `key: value` pairs"),
        ("", {"TFT_DEVICE": "tpu", "TFT_RANKS_PER_NODE": "0"}, r"(?s)\$TFT_DEVICE.*\$TFT_RANKS"),
        ("", {"TFT_CONFGI": "x"}, "TFT_CONFGI is not a launcher variable; did you mean TFT_CONFIG"),
        ("", {"TFT_EXTRA_ARGS": "'open"}, "TFT_EXTRA_ARGS: flags: No closing quotation"),
        ("interfaces: ib0,,ib1", {}, "interfaces: "),
        (
            "",
            {"TFT_INTERFACES": "ib0 ib1"},
            r"\$TFT_INTERFACES: interfaces: 'ib0 ib1' is not a valid network interface",
        ),
        ("", {"TFT_PROFILE": "h10"}, "no cluster profile .*h10.yaml; available profiles: h100"),
    ],
)
def test_what_is_wrong_is_told_with_its_place(tmp_path: Path, text: str, env: dict[str, str], words: str) -> None:
    profile = write(tmp_path / "p.yaml", text) if text else ""
    with pytest.raises(UsageError, match=words) as caught:
        resolve_settings({}, env, profile)
    assert "hf_x" not in str(caught.value)


@pytest.mark.parametrize(
    "text", ["interfaces: ib0,ib1,ib0", "interfaces: [ib0, ib1, ib0]", "interfaces: ib0, ib1, ib0"]
)
def test_interfaces_are_a_list_or_a_text(tmp_path: Path, text: str) -> None:
    assert resolve_settings({}, {}, write(tmp_path / "p.yaml", text)).task_env({})["TFT_INTERFACES"] == "ib0,ib1,ib0"


def test_a_profile_in_a_run_file_is_one_name(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="no cluster profile"):
        resolve_settings({"config": write(tmp_path / "r.yaml", "profile: [h100]")}, {})


def test_yaml_does_not_change_values(tmp_path: Path) -> None:
    path = write(tmp_path / "p.yaml", "time_limit: 24:00:00\nname: on\naccount:\n")
    assert {"--time=24:00:00", "--job-name=on"} < set(resolve_settings({}, {}, path).to_sbatch_flags())


def test_a_space_may_be_copied_from_a_web_page(tmp_path: Path) -> None:
    assert resolve_settings({}, {}, write(tmp_path / "p.yaml", "partition:\u00a0h100\n")).partition == "h100"


def test_null_means_nothing(tmp_path: Path) -> None:
    text = "partition: null\naccount: ~\nqos: 'null'\nmodules: [~, cuda]\nvariables: {A: null, B: NULL, C: '', D: x}\n"
    found = resolve_settings({}, {}, write(tmp_path / "p.yaml", text))
    assert (found.partition, found.account, found.qos, found.modules) == ("", "", "null", ["cuda"])
    assert found.variables == {"C": "", "D": "x"}
    assert resolve_settings({"config": write(tmp_path / "r.yaml", "profile: ~\n")}, {}).partition == ""


def test_a_line_that_nobody_has_filled_in_leaves_the_value_of_the_profile(tmp_path: Path) -> None:
    profile = write(tmp_path / "p.yaml", "partition: h100\ncontainer: a.sif\n")
    said = write(tmp_path / "r.yaml", f"profile: {profile}\npartition:\ncontainer: ''\n")
    found = resolve_settings({"config": said}, {})
    assert (found.partition, found.container) == ("h100", "")


def test_variables_have_the_values_that_a_shell_would_put_there(tmp_path: Path) -> None:
    profile = """
        outputs: $HOME/runs
        storage: s3://bucket/${USER}
        container: ${IMAGES:-/images}/a.sif
        name: costs \\$5, or $5
        flags: --training.dataset_path=$HOME/c4
        sbatch_flags: [--comment=of $USER]
        variables: {DATA: /data, INDEX: $DATA/index, NOTE: 'a $(b) `c`'}
        on_alert: echo $ALERT_TEXT
    """
    env = {"HOME": "/home/me", "USER": "me"}
    found = resolve_settings({"interface": "$USER", "flags": ["--a=$b"]}, env, write(tmp_path / "p.yaml", profile))
    assert (str(found.outputs), found.storage) == ("/home/me/runs", "s3://bucket/me")
    assert (found.container, found.name, found.interface) == ("/images/a.sif", "costs $5, or $5", "me")
    assert (found.flags, found.sbatch_flags) == (["--training.dataset_path=/home/me/c4", "--a=$b"], ["--comment=of me"])
    assert found.variables == {"DATA": "/data", "INDEX": "/data/index", "NOTE": "a $(b) `c`"}
    assert found.on_alert == "echo $ALERT_TEXT", "a shell will run it"
    assert str(resolve_settings({"outputs": "/data/a$b"}, {}).outputs) == "/data/a$b", "the name of a folder"


@pytest.mark.parametrize("nothing", ["None", "none", "false"])
def test_none_takes_a_setting_back(tmp_path: Path, nothing: str) -> None:
    names = ("container", "storage", "outputs", "sbatch_flags", "modules")
    profile = write(tmp_path / "p.yaml", "container: a.sif\noutputs: /runs\nmodules: cuda\n")
    said = write(tmp_path / "r.yaml", "".join(f"{name}: {nothing}\n" for name in names))
    usual = Settings()
    for found in (
        resolve_settings({"config": said}, {}, profile),
        resolve_settings({"container": nothing, "outputs": nothing}, {}, profile),
    ):
        assert (found.container, found.outputs, found.storage) == ("", usual.outputs, "")
    assert resolve_settings({}, {}, write(tmp_path / "p.yaml", f"variables: {{NCCL_NET_PLUGIN: {nothing}}}")).variables


@pytest.mark.parametrize(
    "text",
    [
        "modules: cuda/12.8, gcc/13",
        "modules: cuda/12.8 gcc/13",
        "modules: ['cuda/12.8,gcc/13']",
        "modules: [cuda/12.8, gcc/13]",
    ],
)
def test_modules_may_be_listed_with_commas(tmp_path: Path, text: str) -> None:
    assert resolve_settings({}, {}, write(tmp_path / "p.yaml", text)).modules == ["cuda/12.8", "gcc/13"]


def test_a_flag_and_its_value_may_be_one_entry_of_a_list(tmp_path: Path) -> None:
    text = """
        sbatch_flags: [--mem 900G, '--comment=two words', '--exclusive --constraint "a b"', --reservation=llama]
        flags: [--training.steps 5, --job.description=two words]
    """
    found = resolve_settings({}, {}, write(tmp_path / "p.yaml", text))
    sbatch = ["--mem=900G", "--comment=two words", "--exclusive", "--constraint=a b", "--reservation=llama"]
    assert (found.sbatch_flags, found.flags) == (sbatch, ["--training.steps", "5", "--job.description=two words"])

    found = resolve_settings({"sbatch_flags": "--mem 900G, --exclusive"}, {"TFT_EXTRA_ARGS": "--a=1,2, --b"})
    assert (found.sbatch_flags, found.flags) == (["--mem=900G", "--exclusive"], ["--a=1,2", "--b"])


@pytest.mark.parametrize("ending", ["yaml", "yml", "YAML", "Yml"])
def test_a_yaml_file_may_have_any_of_its_endings(tmp_path: Path, ending: str) -> None:
    path = write(tmp_path / f"night.{ending}", "partition: h100\n")
    assert resolve_settings({"config": path}, {}).partition == resolve_settings({}, {}, path).partition == "h100"
    assert resolve_settings({}, {}, "h100.yaml").partition == "h100", "a profile that is shipped"


def test_a_path_at_home_is_a_whole_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text = "environment: ~/env\nconfig: ~/a.toml\nvariables: {HF_HOME: ~/hf, A: ~b}\n"
    write(tmp_path / "p.yaml", text)
    monkeypatch.setenv("HOME", str(tmp_path))
    found = resolve_settings({"outputs": "~/runs"}, {}, "~/p.yaml")
    assert (found.environment, found.config, found.outputs) == tuple(
        tmp_path / name for name in ("env", "a.toml", "runs")
    )
    assert found.variables == {"HF_HOME": f"{tmp_path}/hf", "A": "~b"}


@pytest.mark.parametrize("path", sorted((REPOSITORY / PROFILES_DIR).glob("*.yaml")), ids=lambda p: p.stem)
def test_the_shipped_profiles_are_valid(path: Path) -> None:
    assert resolve_settings({}, {}, path.stem).gpus_per_node == 8


@pytest.mark.parametrize("has_recipes", [True, False])
def test_the_tasks_have_recipes_if_this_command_has(
    has_recipes: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both environments may be there: a recipe cannot be trained in the other one."""
    (tmp_path / ".env" / "bin").mkdir(parents=True)
    (tmp_path / ".env" / "bin" / "python").touch()
    own = tmp_path / ".env-recipes"
    (own / ("recipes" if has_recipes else "lib")).mkdir(parents=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.prefix", str(own))

    assert resolve_settings({}, {}).environment == (own if has_recipes else Path(".env"))


@pytest.mark.parametrize("flag", ["--wait-all-nodes=1", "--cluster-constraint=h100"])
def test_sbatch_flag_that_only_starts_like_a_reserved_one_is_accepted(flag: str) -> None:
    assert resolve_settings({"sbatch_flags": flag}, {}).to_sbatch_flags()[-1] == flag


@pytest.mark.parametrize(
    ("options", "env"), [({"python": "/env/python", "replicas": "2"}, {}), ({}, {"TFT_PYTHON": "/env/python"})]
)
def test_python_without_a_script_is_dropped_with_a_warning(options: dict[str, str], env: dict[str, str]) -> None:
    settings = resolve_settings({**options, "config": "configs/debug-cpu.toml"}, env)

    assert settings.kind is RunKind.BUILTIN_TRAINER
    assert (settings.config.name, settings.replicas) == ("debug-cpu.toml", int(options.get("replicas", 1)))
    assert settings.task_env(env)["TFT_PYTHON"] == ""
    (warning,) = inapplicable_setting_warnings(settings, settings.kind)
    assert "--python has no effect on the built-in trainer" in warning


def test_negative_restart_limit_gets_a_warning() -> None:
    settings = resolve_settings({}, {"TFT_RESTARTS": "-1"})
    (warning,) = inapplicable_setting_warnings(settings, settings.kind)
    assert "$TFT_RESTARTS allows no restarts" in warning


@pytest.mark.parametrize(
    "url",
    [
        "s3://key:hush@bucket/a",
        "s3://key:hush/more@bucket/a",
        "s3://key:hush\N{FULLWIDTH COMMERCIAL AT}bucket/a",
        "s3://key:se[hush]x@bucket/a",
    ],
)
def test_credentials_are_rejected_and_not_printed(url):
    with pytest.raises(UsageError, match="key or password") as error:
        resolve_settings({"storage": url}, {})

    assert "hush" not in str(error.value)


@pytest.mark.parametrize("url", ["s3://bucket/me@example", "abfs://container@account.dfs.core.windows.net/a"])
def test_an_at_sign_alone_is_not_a_credential(url):
    assert resolve_settings({"storage": url}, {}).storage == url
