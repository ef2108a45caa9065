"""No port of alice's run serves bob, and the run still recovers and saves."""

import re

import psutil
import pytest

from launcher.checkpoints.on_disk import list_checkpoints
from tests.production_cluster.cluster import USERS, count_lines
from tests.support.waiting import eventually

STEPS = "--training.steps=100000"
SCRIPT = """
import torch, torchft

torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(2, 2)
group = torchft.ProcessGroupGloo()
manager = torchft.Manager(group, load_state_dict=model.load_state_dict, state_dict=model.state_dict, min_replica_size=1)
ddp = torchft.DistributedDataParallel(manager, model)
optimizer = torchft.Optimizer(manager, torch.optim.SGD(model.parameters()))
while True:
    optimizer.zero_grad()
    ddp(torch.ones(2)).sum().backward()
    optimizer.step()
"""


def listeners(cluster, node):
    """Return alice's listening sockets on a node, except for those of srun, which belong to Slurm."""
    lines = cluster.root("ss -Hltnpe", on=node).splitlines()
    addresses = [line.split()[3] for line in lines if f"uid:{USERS['alice']}" in line and '"srun"' not in line]
    return [re.sub(r"^(\*|0\.0\.0\.0|\[::\]):", f"{node}:", address) for address in addresses]


def assert_bob_is_not_served(cluster, node, other_node):
    """Call all ports of ``node`` from that node, and those that ``other_node`` has on the network."""
    local = listeners(cluster, node)
    remote = [address for address in listeners(cluster, other_node) if not address.startswith("127.")]
    assert any(address.startswith("127.") for address in local)
    assert remote
    command = f"python tests/support/ordinary_clients.py {' '.join(local + remote)}"
    assert not re.findall("(?m)^served: .*", cluster.run(command, user="bob", on=node))


def wait_for_steps(run, group):
    def commits():
        return count_lines('"committed":true', run.events(group))

    before = commits()
    eventually(lambda: commits() > before + 2, 240, f"group {group} trains")


def count_routed_bytes(cluster, node):
    sockets = cluster.root("ss -Htin '( src 127.0.0.2 or dst 127.0.0.2 )'", on=node)
    return sum(map(int, re.findall(r"bytes_received:(\d+)", sockets)))


def wait_for_heal(run, group, attempt):
    pattern = rf'^(?=.*"heal")(?=.*"attempt":{attempt}\b)'
    eventually(lambda: count_lines(pattern, run.events(group)), 240, f"attempt {attempt} heals")
    wait_for_steps(run, group)


def kill_gate(cluster, node):
    gates = []
    for process in cluster.processes(node):
        try:
            if "launcher.train.gate.process" in process.cmdline():
                gates.append(process)
        except psutil.NoSuchProcess:
            continue
    (gate,) = gates
    gate.kill()


def start_run(cluster, arguments):
    cluster.run(f"TFT_MIN_STEP_SECONDS=0.5 launcher submit --replicas 2 {arguments}", timeout=300)
    run = cluster.outputs.run_for_array(1)
    for group in (0, 1):
        wait_for_steps(run, group)
    return run, [cluster.job(f"1_{group}", "%N") for group in (0, 1)]


def test_trainer_serves_no_other_user_and_survives_a_killed_gate_a_power_loss_and_scancel(start_cluster):
    cluster = start_cluster(3, accounting=False, trainer=True, KillWait=60)
    run, nodes = start_run(cluster, f"-- {STEPS} --checkpoint.enable --checkpoint.interval=50000")
    routed_bytes = count_routed_bytes(cluster, nodes[0])
    wait_for_steps(run, 0)
    assert count_routed_bytes(cluster, nodes[0]) == routed_bytes > 0, "a step sends nothing through the gate"
    assert_bob_is_not_served(cluster, *nodes)
    assert "Permission denied" in cluster.run(f"cat outputs/torchft/{run.name}/port.key", user="bob", code=1)

    key = run.port_key.read_bytes()
    run.port_key.unlink()  # A scratch purge does this.
    kill_gate(cluster, nodes[1])
    wait_for_heal(run, 1, attempt=2)
    assert count_lines("the rank's gate exited with code -9", run.events(1))
    assert (run.port_key.read_bytes(), run.port_key.stat().st_mode & 0o777) == (key, 0o600)

    cluster.power_off(nodes[0])  # This node hosts the store at which the groups meet.
    wait_for_steps(run, 1)
    wait_for_heal(run, 0, attempt=2)

    step = max(map(int, re.findall(r'"step":(\d+)', run.events(1).read_text())))
    cluster.run("scancel --me")
    eventually(lambda: any(saved >= step for saved, _ in list_checkpoints(run.checkpoints)), 120, "the run saves")


@pytest.mark.release
def test_script_serves_no_other_user_and_heals(start_cluster):
    cluster = start_cluster(2, accounting=False)
    cluster.put("script.py", SCRIPT)
    run, nodes = start_run(cluster, "--script ~/script.py")
    assert_bob_is_not_served(cluster, *nodes)
    kill_gate(cluster, nodes[1])
    wait_for_heal(run, 1, attempt=2)


@pytest.mark.release
def test_conventional_job_on_two_nodes_serves_no_other_user(start_cluster):
    cluster = start_cluster(2, accounting=False, trainer=True)
    cluster.run(f"TFT_MIN_STEP_SECONDS=0.5 sbatch --nodes=2 llama3.1-8b-pretraining.sh {STEPS}")
    log = cluster.outputs.root / "classic" / "1" / "classic-1.out"
    eventually(lambda: count_lines("step: +3 ", log), 240, "the job trains")
    assert_bob_is_not_served(cluster, "worker-0", "worker-1")
    assert_bob_is_not_served(cluster, "worker-1", "worker-0")
