"""`hydra-node job verify --ray`, on two real Ray nodes that share no folder with the driver or each other."""

import asyncio
import json
import os
import shutil
import subprocess
from importlib.util import find_spec
from pathlib import Path

import pytest

from examples.demo.cluster import Cluster, Node
from harness import ray_nodes
from hydra_node.system.processes import python_command
from tests.integration.cli.test_job_verify import open_job, run_verifier, start_verifier, wait_for_head
from tests.support.training.kept_states import keep_states

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(find_spec("ray") is None, reason="ray is not installed"),
]

FALSE_STEP = 400
KEPT_STEPS = (97, 201, 290, 385)
PROBE = """
import json, os, sys, tempfile, ray

@ray.remote(num_cpus=1)
class Probe:
    def look(self, folder):
        found = os.listdir(folder)
        tempfile.mkdtemp(dir=folder)  # which the next node must not see
        return ray.get_runtime_context().get_node_id(), found

ray.init(sys.argv[1], log_to_driver=False)
probes = [Probe.remote(), Probe.remote()]
print(json.dumps(dict(ray.get(probe.look.remote(sys.argv[2])) for probe in probes)))
"""


def files_seen_by_each_node(ray: ray_nodes.RayNodes, folder: Path) -> list[list[str]]:
    command = python_command("-c", PROBE, ray.address, str(folder))
    output = subprocess.check_output(command, env=os.environ | ray.environment, timeout=180)
    return list(json.loads(output.splitlines()[-1]).values())


async def test_two_nodes_verify_a_job_outlast_a_kill_and_find_a_false_step(tmp_path: Path) -> None:
    if not ray_nodes.can_isolate():
        pytest.skip("mount namespaces are not available")
    trainers = [Node("ann"), Node("eve", attack=f"bit-flip@{FALSE_STEP}")]
    async with Cluster.start(tmp_path, trainers, [Node("validator")], others=["accuser"]) as cluster:
        await open_job(cluster, "--steps=100000", "--min-trainers=2", audit_rate=0)
        await wait_for_head(cluster, FALSE_STEP + 1)
        for trainer in trainers:
            cluster.may_fail.add(trainer.name)
            await cluster[trainer.name].stop()
        await asyncio.to_thread(keep_states, cluster, "accuser", KEPT_STEPS)
        for name in ("local", "driver"):
            shutil.copytree(tmp_path / "accuser" / "checkpoints", tmp_path / name / "checkpoints")

        local = await run_verifier(cluster, Node("local"), "--threads=2", status=1)

        with ray_nodes.running(hidden=tmp_path) as ray:
            assert await asyncio.to_thread(files_seen_by_each_node, ray, tmp_path) == [[], []]
            await check_that_a_killed_worker_costs_only_time(cluster, ray)

            node = Node("accuser", env=ray.environment)
            accuser = await start_verifier(cluster, node, f"--ray={ray.address}", "--accuse", "--yes")
            await cluster.until(lambda: accuser.last("accused") or not accuser.running, "the accusation")
            assert accuser.last("accused"), accuser.child.failure("it accused")
            assert "a worker" not in log_of(cluster, "accuser")
            await cluster.until(lambda: not ray.replay_workers(), "the end of the workers")
        await cluster.event("validator", "judged")

        for verdict in (local.last("false_step"), accuser.last("false_step")):
            assert (verdict["step"], verdict["checkpoint"]) == (FALSE_STEP, KEPT_STEPS[-1])
            assert verdict["culprits"] == {cluster.addresses["eve"]: "signed a false gradient"}


async def check_that_a_killed_worker_costs_only_time(cluster: Cluster, ray: ray_nodes.RayNodes) -> None:
    node = Node("driver", env=ray.environment)
    driver = await start_verifier(cluster, node, f"--ray={ray.address}")
    await cluster.until(lambda: driver.last("progress") or not driver.running, "the first step")
    assert driver.running, driver.child.failure("the first step")
    ray.replay_workers()[0].kill()
    await cluster.exits("driver")

    assert driver.process.returncode == 1, driver.child.failure("its verdict")
    planned, verdict = driver.last("replay_planned"), driver.last("false_step")
    assert (planned["stretches"], planned["workers"]) == (5, 2)
    assert (verdict["step"], verdict["checkpoint"]) == (FALSE_STEP, KEPT_STEPS[-1])
    log = log_of(cluster, "driver")
    assert "its process died" in log and "no worker is left" not in log


def log_of(cluster: Cluster, name: str) -> str:
    return (cluster.folder / "logs" / f"{name}.log").read_text(encoding="utf-8")
