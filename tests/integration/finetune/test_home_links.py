"""A closed job on home links with 4-bit vectors pays honest work and slashes skipped samples."""

import json
from pathlib import Path

import numpy as np
import pytest
from sklearn.datasets import load_digits

from examples.demo.cluster import SPONSOR, Cluster, Node

HONEST = (Node("trainer"), Node("other-kernels", env={"NUMBA_CPU_NAME": "generic"}))
CHEAT = Node("cheat", attack="partial-batch@0")


@pytest.mark.slow
async def test_steps_with_4_bits_are_audited_paid_and_exported(tmp_path: Path) -> None:
    digits = load_digits()
    np.savez(tmp_path / "digits.npz", X=(digits.data / 16).astype(np.float32), y=digits.target)
    job = ("--model=mlp", f"--data={tmp_path / 'digits.npz'}", "--steps=50", "--batch=192")
    terms = ("--min-trainers=3", "--reward=100 HYDRA", "--no-early-stopping")
    async with Cluster.start(tmp_path, [*HONEST, CHEAT], [Node("validator")]) as cluster:
        named = [cluster.addresses[node.name] for node in cluster.trainers]
        await cluster.open_job(*job, *terms, trainer=named, links="home", audit_rate=0.5, spec={"codec": "int4"})
        spec = (await cluster.event(SPONSOR, "plan"))["spec"]
        outcome = await cluster.finish()
        await cluster.command("job", "export", str(outcome.job), "--out", str(tmp_path / "model"))

    assert (spec["codec"], spec["steps"]) == ("int4", 50)
    for account in (outcome.accounts[node.name] for node in HONEST):
        assert account.paid == account.owed > 0 == account.slashed
    assert "The sponsor named the trainers" in (tmp_path / "model" / "README.md").read_text()
    cheat = outcome.accounts[CHEAT.name]
    assert cheat.slashed > cheat.owed >= cheat.paid
    assert json.loads((tmp_path / "model" / "metrics.json").read_text())["after"]["accuracy"] > 0.85
