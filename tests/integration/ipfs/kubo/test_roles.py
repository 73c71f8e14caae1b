"""A training job in which some roles use real Kubo daemons and the others only the embedded store."""

import asyncio
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file
from sklearn.datasets import load_digits

from examples.demo.cluster import Cluster, Node
from hydra_node.session import config
from tests.support.ipfs.kubo import Kubo, needs_kubo

pytestmark = [pytest.mark.slow, needs_kubo]


async def test_a_trained_model_is_fetched_with_ipfs_get(tmp_path: Path) -> None:
    digits, header = load_digits(), ",".join([*(f"pixel{number}" for number in range(64)), "label"])
    np.savetxt(tmp_path / "digits.csv", np.c_[digits.data, digits.target], "%d", ",", header=header, comments="")
    with Kubo(tmp_path / "sponsor-kubo") as sponsors, Kubo(tmp_path / "worker-kubo") as workers:
        trainers = [Node("embedded"), Node("bridged", env={"HYDRA_IPFS_API": workers.api})]
        validators = [Node("validator", env={"HYDRA_IPFS_API": workers.api})]
        async with Cluster.start(tmp_path / "cluster", trainers, validators) as cluster:
            config.update({"ipfs_api": sponsors.api}, cluster.folder / "sponsor")
            job = ("--model", "mlp", "--data", str(tmp_path / "digits.csv"), "--steps", "20", "--reward", "100 HYDRA")
            await cluster.open_job(*job, early_stopping=False)
            await cluster.event("bridged", "trainer_started")
            workers.kill()
            await cluster.event("bridged", "step")
            await asyncio.to_thread(workers.start)
            outcome = await cluster.finish()
            out = tmp_path / "exported.safetensors"
            await cluster.command("job", "export", str(outcome.job), "--out", str(out))
            model = (await cluster.event("sponsor", "model"))["cid"]
            await cluster.command("data", "publish", model)
        assert all(each.paid >= each.owed and not each.slashed for each in outcome.accounts.values())
        assert outcome.accounts["embedded"].samples
        sponsors.run("--offline", "get", model, "-o", tmp_path / "from-sponsor")
    exported = load_file(out)
    fetched = load_file(tmp_path / "from-sponsor")
    assert fetched and all((exported[key] == value).all() for key, value in fetched.items())
