"""The job script's header describes the command and the variables that the ranks really get."""

import re
import shlex

from launcher.common.project_paths import TORCHTITAN_JOB
from launcher.node.launch_spec import build_launch_spec
from tests.support.paths import REPOSITORY

HEADER = (REPOSITORY / TORCHTITAN_JOB).read_text()


def test_header_shows_the_ranks_command_and_variables(join_task, env):
    env |= {"TFT_INTERFACE": "lo", "TFT_EXTRA_ARGS": "--optimizer.lr=1"}
    context = join_task(env)
    first, second = (build_launch_spec(context, n, env, "http://127.0.0.1:1", "worker-1:20000") for n in (1, 2))
    rank_env = first.rank_environment(3)

    def expand(text):
        text = text.replace("RUN", shlex.quote(str(context.run.path)))
        text = text.replace("YOUR_FLAGS", shlex.join(context.manifest.extra_args))
        return shlex.split(re.sub(r"\$(SLURM_\w+)", lambda name: env[name[1]], text))

    command, table = re.search(r"(?s)Each rank runs\n(.*?)# with these variables:\n#\n(.*?)\n#\n", HEADER).groups()
    assert expand(command.replace("#", "")) == [first.entry, *first.flags]

    rows = dict(re.findall(r"(?m)^#   (\S.*?)  +(.*)", table))
    for names, meaning in rows.items():
        for name in re.findall(r"[A-Z_]+", names.replace("NCCL_ and", "NCCL_SOCKET_IFNAME")):
            assert rank_env[name] == expand(meaning)[0] if meaning.startswith("$") else name in rank_env
    assert len(rows) == 6
    assert rank_env["TORCHFT_LIGHTHOUSE"] == "http://127.0.0.1:1"
    assert (rank_env["RANK"], rank_env["WORLD_SIZE"], rank_env["MASTER_ADDR"]) == ("3", "8", "worker-1")
    assert rank_env["NCCL_SOCKET_IFNAME"] == rank_env["GLOO_SOCKET_IFNAME"] == "lo"
    assert (rank_env["WANDB_RUN_GROUP"], rank_env["WANDB_RUN_ID"]) == (context.run.name, second.env["WANDB_RUN_ID"])
