"""Inputs that hang, crash or exhaust their parser cost a validator only the job or submission that holds them."""

import asyncio
import json
import re
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import psutil
import pytest

from hydra_node.campaigns.contributing.submit import prepare_items
from hydra_node.chain.bindings.events import Accepted, Declined, RoundOpened, Slashed
from hydra_node.chain.bindings.structs import JobTerms
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column
from hydra_node.datasets.items import pack
from hydra_node.errors import UnsupportedModelError
from hydra_node.p2p.host import Host
from hydra_node.protocol.scoring_models.catalog import VARIABLE, in_folder, require_trusted
from hydra_node.system.sandbox.process import SandboxFailedError
from hydra_validator.campaign.judge import CampaignJudge
from hydra_validator.committee.judge import Opinion, ProposedResult, Services, VoteInputs
from tests.support.chain.committee import form_committee, skip_time
from tests.support.items import raw_item
from tests.support.sandbox import CONFIG_BOMB, sabotage
from tests.support.training.pretrained import save_model
from tests.support.validator.audited_job import FEE, RATE, AuditedJob, audited_job
from tests.support.validator.campaigns import HONEST_PRICES, open_campaign
from tests.support.validator.coalition import coalition
from tests.support.validator.sponsor import Sponsor
from tests.support.validator.tiny_models import TEXTS, random_items
from tests.support.validator.validators import HYDRA, OFFER, TERMS, WINDOW, World, quiet, running_world

pytestmark = pytest.mark.slow

EXPANSION = {"type": "Replace", "pattern": {"String": "o"}, "content": "o" * 1000}
TOKENIZER_BOMB = {"normalizer": {"type": "Sequence", "normalizers": [EXPANSION] * 4}}
NEVER = 2**40


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path, block_time=0, grace_seconds=WINDOW)


def trusted_model(monkeypatch: pytest.MonkeyPatch, file: Path, changes: dict) -> Path:
    """Save an encoder with changes to one file, and have validators trust it, as a careless operator might."""
    folder = save_model("bert", file.parent, max_position_embeddings=256)
    file.write_text(json.dumps(json.loads(file.read_bytes()) | changes))
    with pytest.raises(UnsupportedModelError, match="model is not a") as refusal:
        require_trusted({"encoder": {name: path.read_bytes() for name, path in in_folder(folder).items()}})
    monkeypatch.setenv(VARIABLE, re.findall("[0-9a-f]{64}", str(refusal.value))[0], prepend=",")
    return folder


async def open_with_model(job: AuditedJob, folder: Path) -> int:
    sponsor = Sponsor(job.host, job.client("eve"), quiet)
    reference = await sponsor.add(pack(random_items(TEXTS, 40, np.random.default_rng(1))))
    models = {"encoder": await sponsor.add_model("tiny", in_folder(folder))}
    changes = {"columns": TEXTS.columns, "reference": str(reference), "models": models}
    return (await open_campaign(job.world, job.host, "eve", **changes)).id


async def open_variant(job: AuditedJob, **changes: object) -> int:
    spec = job.job.spec.replace(**changes)
    cid = await asyncio.to_thread(job.host.ipfs.add, spec.canonical_bytes())
    offer = JobTerms(spec.digest(), str(cid), 400 * HYDRA, FEE, duration=86_400, window=3600)
    return await asyncio.to_thread(actions.open_job, job.client("eve"), offer, job.job.terms)


async def test_a_validator_votes_and_stops_amid_hostile_jobs(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    config_bomb = trusted_model(monkeypatch, world.folder / "a" / "config.json", CONFIG_BOMB)
    tokenizer_bomb = trusted_model(monkeypatch, world.folder / "b" / "tokenizer.json", TOKENIZER_BOMB)
    sabotage(
        monkeypatch,
        world.folder,
        ("hydra_node.compute.engine.program.load_program", "seed=666", "crash"),
        ("hydra_node.datasets.parquet.ParquetShard.__init__", "", "exhaust_memory"),
        ("hydra_validator.scoring.encoders.images.ImageEncoder.encode", "", "crash"),
    )
    async with audited_job(world, {"val": ("--stake", "9000 HYDRA")}, "eve", "ann", "ben") as job:
        (validator,) = world.validators
        columns, rows = [Column("X", "number")], [{"X": 1.0}] * 120
        parquet = await asyncio.to_thread(sharded.write, job.host.ipfs, columns, rows, license_name="CC0-1.0")
        reasons = {
            await open_variant(job, seed=666): "graphs.*process ended",
            await open_variant(job, dataset=str(parquet)): "samples.*MB of memory",
            (await open_campaign(world, job.host, "eve")).id: "reference.*process ended",
            await open_with_model(job, tokenizer_bomb): "models.*MB of memory",
        }
        for job_id, reason in reasons.items():
            assert re.match(f"could not check .*{reason}", (await job.event(Declined, job_id=job_id)).reason)

        hanging, children = await open_with_model(job, config_bomb), psutil.Process(validator.process.pid).children
        # Nothing but the bomb takes this much processor time.
        (stuck,) = await job.until(lambda: [each for each in children() if each.cpu_times().user > 25], "the hang")
        async with coalition(job, "ann", "ben") as trainers:
            swarm = await trainers.swarm()
            await trainers.train(swarm, 4)
            await job.certified(4)
            for each in set(children()) - {stuck}:  # as if memory had run out
                each.kill()
            await trainers.train(swarm, 4)
            assert sum((await job.settled(1)).rewards().values()) == 8 * 12 * RATE
        assert stuck.is_running() and not job.sponsor.history.find(Accepted, job_id=hanging)
        assert not job.sponsor.history.find(Slashed)
        assert await asyncio.to_thread(validator.stop) == 130 and not stuck.is_running()


async def test_contributors_that_break_the_decoder_or_the_scorer_spoil_nothing_for_others(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    sabotage(
        monkeypatch,
        world.folder,
        ("hydra_node.datasets.items.unpack", "decoder!", "crash"),
        ("hydra_validator.scoring.encoders.images.ImageEncoder.encode", "scorer!!", "crash"),
    )
    world.fund("sponsor", "val")
    async with Host.start(world.folder / "host") as host:
        client, campaign = world.client("val"), await open_campaign(world, host)
        form_committee(client, campaign.id)
        hostile = ([raw_item(trigger * 8, 0)] * 20 for trigger in (b"decoder!", b"scorer!!"))
        lots = [campaign.data(), *(prepare_items(campaign.policy, items, "") for items in hostile)]
        reveals = [lot.reveal_args(str(await campaign.sponsor.add(lot.payload))) for lot in lots]
        committed = await campaign.commit(client, reveals)
        await campaign.reveal(client, committed)
        skip_time(client, OFFER.duration)
        lifecycle.advance(client, campaign.id)
        client.history.refresh()

        (opened,) = client.history.find(RoundOpened)
        judge = CampaignJudge(Services.create(host, client, quiet), campaign.id)
        held = await judge.holdings(opened, NEVER)
        assert held[0] == 0b001
        by_a_quorum = VoteInputs(opened, 1, 1, ((1, held),))
        result = (await judge.ballot(by_a_quorum, None)).result
        assert not result.penalties, "a sandbox that fails takes nobody's bond"
        assert (
            result.total >= HONEST_PRICES * TERMS.price
            and await judge.check(ProposedResult(by_a_quorum, result), NEVER) is Opinion.HOLDS
        )

        # If the others could check them, this validator has no opinion, and does not vote against them.
        for included in (b"\x03", b"\x05"):
            by_others = VoteInputs(opened, 1, 1, ((1, included + held[1:]),))
            with pytest.raises(SandboxFailedError):
                await judge.check(ProposedResult(by_others, result), NEVER)
