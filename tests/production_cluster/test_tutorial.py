"""An ordinary user runs the tutorial's commands on a cluster that requires an account. `-s` shows their output."""

import re

import pytest

from tests.production_cluster.cluster import StartCluster, count_lines
from tests.support.paths import REPOSITORY
from tests.support.waiting import eventually

COMMIT = r'"committed": ?true'
REQUIRE_ACCOUNT = """set -e
sacctmgr -i add account unfunded
sacctmgr -i add user alice Account=unfunded
sacctmgr -i modify user alice set DefaultAccount=unfunded
scontrol update PartitionName=gpu AllowAccounts=team"""
#: The cluster's login profile has activated the environment, and has selected the model of the other tests.
NEW_SHELL = "set -e; unset ${!TFT_*}"


@pytest.mark.release
@pytest.mark.timeout(1200)
def test_tutorial_works_as_written(start_cluster: StartCluster) -> None:
    page = (REPOSITORY / "docs/getting-started/tutorial.md").read_text().partition("## Try the commands")[0]
    blocks = re.findall(r"(?s)```bash\n(.*?)```", page.replace("make setup && source .env/bin/activate\n", ""))
    setup, lighthouse, submit, monitor, node_down, node_up, report, cancel, resume, clean_up = blocks
    exports = "\n".join(re.findall(r"(?m)^export .*", setup))
    cluster = start_cluster(nodes=3, EnforcePartLimits="ALL")
    cluster.root(REQUIRE_ACCOUNT)
    cluster.run(submit, code=1)

    def follow(commands: str, variables: str = exports) -> str:
        output = cluster.run(f"{NEW_SHELL}\n{variables}\n{commands}", timeout=300)
        print(f"$ {commands}{output}\n")
        return output

    follow(setup)
    follow(lighthouse)
    job = follow(submit).split()[-1]
    run, log = cluster.outputs.run_for_array(int(job)), cluster.home / "monitor.log"
    cluster.run("launcher monitor >~/monitor.log 2>&1 &")
    eventually(lambda: count_lines(COMMIT, run.events(1)) >= 5, 240, "both groups train")
    assert "HEALTHY" in follow(monitor)

    node = cluster.job(f"{job}_1", "%N")
    cluster.root(node_down.replace("worker-1", node))
    eventually(lambda: count_lines("replica 1 RECOVERED", log), 240, "the monitor shows the recovery")
    print(log.read_text())
    cluster.root(node_up.replace("worker-1", node))
    assert "report.html" in follow(report)
    resume = resume.replace("tft-1", run.name)
    assert resume.strip() in follow(cancel)
    assert not count_lines(node, run.node_failures), "the drill must not count against the node"

    mistake = follow(f"TFT_RUN={run.name} {submit}").split()[-1]
    eventually(lambda: not cluster.queue(), 180, "the array for the ended run fails")
    assert resume.strip() in cluster.run(f"cat outputs/torchft/.slurm/tft-{mistake}_0.err")

    follow(resume, variables="")
    resumed = cluster.outputs.find("")
    eventually(lambda: count_lines(COMMIT, resumed.events(1)), 240, "the resumed run trains")
    assert resumed.manifest().initial_step >= 5
    assert set(cluster.queue("%a %P %l")) == {"team gpu 1:00:00"}

    follow(clean_up, variables="")
    eventually(lambda: not cluster.queue(), 120, "the queue is empty")
