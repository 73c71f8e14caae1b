"""Rows from a country that the reference lacks are wanted, paid extra, and exported under its name."""

import asyncio
import json
import re
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest

from hydra_node.campaigns.contributing.submit import Submitter
from hydra_node.chain.bindings.events import CampaignOpened
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.escrow.documents import fetch_policy
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.documents import download_scores
from hydra_node.protocol.claims import latest_evidence
from tests.support.commands import run_in
from tests.support.submissions import prepare
from tests.support.validator.validators import HYDRA, PASSWORD, World, eventually, quiet, running_world

pytestmark = [pytest.mark.slow, pytest.mark.timeout(480)]


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path)


def write_table(path: Path, countries: list[str]) -> Path:
    random = np.random.default_rng(len(countries))
    lines = ["a,b,c,d,country,label"]
    for country in countries:
        label = random.integers(2)
        lines.append(",".join(map(str, [*random.normal(3 * label, size=4), country, label])))
    path.write_text("\n".join(lines))
    return path


async def test_a_wanted_category_reaches_the_dataset_and_its_card(world: World) -> None:
    world.fund("sponsor", "contributor", "validator-a", "validator-b")
    reference = write_table(world.folder / "reference.csv", ["Peru", "Chile", "Bolivia"] * 70)
    rows = write_table(world.folder / "rows.csv", ["Peru", "Chile", "Bolivia"] * 30 + ["Ecuador"] * 10)
    client, out = world.client("contributor"), world.folder / "out"
    chain = ("--rpc", world.chain.rpc_url, "--deployment", str(world.folder / "deployment.json"))

    async def hydra(*arguments: object) -> str:
        command = [*map(str, arguments), *chain, "--bootstrap", str(host.address)]
        done = await asyncio.to_thread(run_in, world.folder / "sponsor", *command, password=PASSWORD, timeout=300)
        assert done.returncode == 0, done.stderr
        return done.stdout

    async def wanted_group() -> dict[str, object]:
        return dict(json.loads((await hydra("job", "show", 1, "--json")).splitlines()[-1])["items"][0])

    def is_open() -> bool:
        client.history.refresh()
        return bool(client.history.find(CampaignOpened))

    async with Host.start(world.folder / "peer") as host, world.time_warp(contributors=1), asyncio.TaskGroup() as tasks:
        for name in ("validator-a", "validator-b"):
            await world.validator(name, str(host.address)).wait_for("staked")
        terms = ["--reward", "1000 HYDRA", "--items", 950, "--max-items", 100, "--window", 900]
        terms += ["--reference", reference, "--want", "Andes: country=Ecuador +100%"]
        creating = tasks.create_task(hydra("campaign", "create", *terms, "--wallet", "sponsor", "--yes"))
        await eventually(is_open, "the campaign to open")
        await hydra("campaign", "invite", 1, client.address, "--max-items", 475, "--wallet", "sponsor", "--yes")
        policy = await fetch_policy(client, host, 1)
        assert await wanted_group() == {"group": "Andes (country=Ecuador)", "extra_percent": 100, "reference": 0}

        submitter = Submitter(host, client, SecretStore(world.folder / "secrets"), 1, quiet)
        outcome = await submitter.outcome(await submitter.contribute(prepare(policy, rows), wait=False))
        printed = await creating
        assert "whether a plausible row is true" in printed.partition("is open")[0]
        (cid,) = re.findall(r"dataset (baf\w+)", printed)
        await hydra("dataset", "pull", cid, "--out", out, "--wallet", "sponsor")
        group = await wanted_group()
        scores = await asyncio.to_thread(download_scores, host.ipfs, latest_evidence(client.history)[1])

    table = pq.read_table(out / "train.parquet")
    names = json.loads(table.schema.metadata[b"huggingface"])["info"]["features"]["country"]["names"]
    exported = table["country"].to_pylist().count(names.index("Ecuador"))
    assert exported >= 8 and (group["submitted"], group["accepted"]) == (10, exported)
    assert f"| Andes (country=Ecuador) +100% | 0 | 10 | {exported} |" in (out / "README.md").read_text()
    buckets = scores.submissions[0].buckets
    assert outcome.amount_wei == HYDRA * (sum(buckets[:90]) + 2 * sum(buckets[90:])) // 32  # an ordinary score
