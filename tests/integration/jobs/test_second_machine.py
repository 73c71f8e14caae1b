"""A sponsor gets the same model on another machine with its wallet, and after its best checkpoint is lost."""

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from examples.demo.cluster import NODE, SPONSOR, Cluster, Node
from tests.integration.jobs.test_early_stopping import write_noisy

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


async def export_on(cluster: Cluster, name: str, *options: str, home: str = "", wallet: str = SPONSOR) -> Any:
    """Export job 1 to the folder `name`, with a copy of a `wallet`. The `home` is empty by default."""
    folder = cluster.folder / (home or f"{name}-home")
    if not folder.exists():
        shutil.copytree(cluster.folder / wallet / "keystore", folder / "keystore")
    env = {"HYDRA_HOME": str(folder), "HYDRA_DATA_DIR": str(folder), "HYDRA_KEYSTORE": str(folder / "keystore")}
    node = Node(name, env=env | {"HYDRA_WALLET": wallet, "HYDRA_PASSWORD_FILE": ""})
    await cluster.spawn(node, NODE, "job", "export", "1", f"--out={cluster.folder / f'{name}-model'}", *options)
    await cluster.exits(name)
    return cluster[name].last("model")


def assert_same(exported: Any, first: Any) -> None:
    for key in ("cid", "step", "metrics", "assessment"):
        assert exported[key] == first[key]
    [ours], [theirs] = ([*Path(each["file"]).glob("*.safetensors")] for each in (exported, first))
    assert ours.name == theirs.name and ours.read_bytes() == theirs.read_bytes()


async def test_the_best_checkpoint_is_recomputed_wherever_it_is_missing(tmp_path: Path) -> None:
    steps = 300
    data = write_noisy(tmp_path / "rows.npz")
    async with Cluster.start(tmp_path, [Node("ann"), Node("bob")], [Node("validator")]) as cluster:
        options = (f"--steps={steps}", "--no-early-stopping", "--batch=16", f"--out={tmp_path / 'first'}")
        keys = {"label_kind": "number", "lr": 2e-3, "validation_split": 0.5}
        await cluster.open_job("--model=mlp", f"--data={data}", "--reward=100", *options, **keys)
        await cluster.finish()
        first = cluster[SPONSOR].last("model")
        assert 0 < first["step"] < steps and not first["assessment"]["exports_baseline"]

        assert_same(await export_on(cluster, "second"), first)  # the first machine is off by now
        assert (await export_on(cluster, "stranger", wallet="ann"))["step"] == steps

        [best] = (tmp_path / SPONSOR / "checkpoints").rglob(f"state-{first['step']}")
        best.write_bytes(best.read_bytes()[:-1] + b"\x55")
        assert_same(await export_on(cluster, "damaged", home=SPONSOR), first)
        best.unlink()
        assert_same(await export_on(cluster, "deleted", home=SPONSOR), first)
        shutil.rmtree(best.parent)
        assert_same(await export_on(cluster, "cleaned", home=SPONSOR), first)


async def test_a_second_machine_exports_the_baseline_that_has_won(tmp_path: Path) -> None:
    sizes = np.random.default_rng(0).normal(size=(300, 2)).round(3)
    rows = "".join(f"{a},{b},{'ab'[int(a * b > 0)]}\n" for a, b in sizes)
    (tmp_path / "rows.csv").write_text(f"width,height,label\n{rows}")
    async with Cluster.start(tmp_path, [Node("ann"), Node("bob")], [Node("validator")]) as cluster:
        options = ("--steps=20", "--reward=100", f"--out={tmp_path / 'first'}")
        await cluster.open_job(f"--data={tmp_path / 'rows.csv'}", *options, "--no-early-stopping", lr=1e-6)
        await cluster.finish()
        first = cluster[SPONSOR].last("model")
        assert first["assessment"]["exports_baseline"]
        assert_same(await export_on(cluster, "second"), first)
    metrics = (json.loads((tmp_path / name / "metrics.json").read_text()) for name in ("first", "second-model"))
    assert next(metrics) == next(metrics)
