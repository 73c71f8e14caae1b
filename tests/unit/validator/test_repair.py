"""Damage to a validator's files is named and heals, and nothing that a member does is taken for damage."""

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from sqlite3 import connect
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from hydra_node.datasets.columns import Column
from hydra_node.events import Event
from hydra_node.ipfs.blockstore.erasure import erase
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_node.protocol.access import possession_tag
from hydra_node.protocol.campaigns.arrival_checks import CheckedSubmission
from hydra_node.protocol.campaigns.policy import CampaignPolicy, PinnedModel
from hydra_node.protocol.scoring_models import catalog
from hydra_validator.campaign import arrival_checks, repair
from hydra_validator.campaign.sandboxed import StoredSubmission
from hydra_validator.committee.retention import pin_as

WEIGHTS = random.Random(0).randbytes(600_000)


@dataclass
class Validator:
    """A validator's node that has accepted campaign 1, whose model has one file."""

    host: Host
    monkeypatch: pytest.MonkeyPatch
    events: list[Event]

    def accept(self, model_name: str) -> Cid:
        weights = self.host.ipfs.add(WEIGHTS, pin=False)
        model = PinnedModel(name=model_name, files={"model.safetensors": str(weights)}, size=len(WEIGHTS))
        policy = CampaignPolicy(
            title="t", columns=(Column("text", "text", shape=(99,)),), reference=str(self.host.ipfs.add(b"examples")),
            license="MIT", consent="c", max_items=12, price_wei=1, models={"encoder": model},
        )  # fmt: skip
        document = self.host.ipfs.add(policy.canonical_bytes(), pin=False)
        for cid in (weights, document):
            pin_as(self.host, possession_tag(1, cid, "sponsor"), cid)
        terms = SimpleNamespace(spec_cid=str(document), spec_hash=policy.digest())
        self.monkeypatch.setattr(
            "hydra_node.chain.contracts.lifecycle.opening_event", lambda *_: Mock(terms=terms, sponsor="sponsor")
        )
        return weights

    def damage(self, file: Cid) -> None:
        digest = list(self.host.store.walk(file))[-1].digest.hex()
        path = self.host.store.directory / "blocks" / digest[:2] / digest
        path.write_bytes(b"?" + path.read_bytes()[1:])

    async def check(self) -> list[str]:
        await repair.InputRepair(Mock(host=self.host, report=self.events.append), 1).check()
        return [event.kind for event in self.events]


@pytest.fixture
async def validator(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Validator]:
    async with Host.start(tmp_path / "validator") as host:
        yield Validator(host, monkeypatch, [])


@pytest.fixture(autouse=True)
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Mock:
    (tmp_path / "cached").write_bytes(WEIGHTS)
    download = Mock(return_value=str(tmp_path / "cached"))
    monkeypatch.setattr("huggingface_hub.hf_hub_download", download)
    return download


async def test_a_default_model_comes_back_from_the_hugging_face_cache(validator: Validator, hub: Mock) -> None:
    weights = await asyncio.to_thread(validator.accept, catalog.SPEECH_ENCODER)
    assert await validator.check() == []
    validator.damage(weights)

    assert await validator.check() == ["cannot_score", "can_score"]
    assert "scoring model of campaign 1 is damaged" in validator.events[0].fields()["cause"]
    assert validator.host.store.is_intact(weights) and hub.call_args.kwargs["local_files_only"]


async def test_another_model_comes_back_from_the_sponsor_only(validator: Validator, hub: Mock, tmp_path: Path) -> None:
    weights = await asyncio.to_thread(validator.accept, "a-member/any-name")
    async with Host.start(tmp_path / "sponsor", bootstrap=[str(validator.host.address)]) as sponsor:
        await asyncio.to_thread(sponsor.ipfs.add, WEIGHTS)
        validator.damage(weights)
        assert await validator.check() == ["cannot_score", "can_score"]
    assert validator.host.store.is_intact(weights) and not hub.called


async def test_a_file_that_a_withdrawal_has_erased_is_no_damage(validator: Validator) -> None:
    weights = await asyncio.to_thread(validator.accept, catalog.SPEECH_ENCODER)
    erase(validator.host.store, [weights])
    assert await validator.check() == [] and not validator.host.store.has(weights)


@pytest.mark.parametrize("damage", ["the header", "a score"])
def test_damaged_provisional_scores_are_computed_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, damage: str
) -> None:
    monkeypatch.setattr(arrival_checks, "job_folder", lambda *_: tmp_path)
    log, check = arrival_checks.CheckLog(Mock(), 1), CheckedSubmission(id=7, fault="", items=())
    log.add(check, "cid")
    arrived = [StoredSubmission(7, "ada", "cid")]
    checker = arrival_checks.ArrivalChecker(Mock(), Mock(), log, arrived.copy, bool, log.payloads(), Counter())
    assert not checker.is_behind()
    if damage == "a score":
        with closing(connect(log.path)) as database, database:
            database.execute("UPDATE checks SET document = x'c1'")
    else:
        log.path.write_bytes(b"?" + log.path.read_bytes()[1:])

    assert log.read([7]) == [] and checker.is_behind()
    log.add(check, "cid")
    assert log.read([7]) == [check]
