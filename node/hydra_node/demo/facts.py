"""The report's data, collected only from the chain and the block store."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from hydra_node.campaigns.scores import read_scores
from hydra_node.chain.bindings import events
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Kind, Role
from hydra_node.chain.events.store import EventStore
from hydra_node.collective.protocol import record as records
from hydra_node.collective.protocol.record import StepRecord
from hydra_node.datasets.sharded import open_dataset
from hydra_node.errors import HydraError
from hydra_node.jobs.job import load_spec
from hydra_node.storage.errors import ContentNotFoundError
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.training.data.samples import Samples
from hydra_node.training.journal.journal import MAX_SEGMENT, SegmentDocument, read_segment

ParticipantInfo = Mapping[str, Mapping[str, Any]]
BUCKETS = 64
ARCHIVE_TIMEOUT = 5.0
MAX_PIXEL = 16  # of the digits


class MissingDataError(HydraError):
    """Data that the demo should have produced is missing from the chain or the store."""


@dataclass(frozen=True, slots=True)
class Sources:
    """The report's data sources: contracts, events, block store and the list of participants."""

    client: ChainClient
    ipfs: IpfsClient
    participants: ParticipantInfo

    @property
    def history(self) -> EventStore:
        return self.client.history

    def name_of(self, address: str) -> str:
        """Return the participant's name, or the address if it is unknown."""
        known = {participant["address"].lower(): name for name, participant in self.participants.items()}
        return known.get(address.lower(), address)

    def job(self, kind: Kind) -> int:
        """Return the ID of the latest campaign or training job. Raises MissingDataError."""
        opened = self.history.find(events.JobOpened, kind=kind)
        if not opened:
            raise MissingDataError(f"no {kind.name.lower()} was opened")
        return opened[-1].job_id

    def of_kind(self, kind: str) -> list[tuple[str, str]]:
        """Return (name, address) for every participant of a kind."""
        return [
            (name, str(participant["address"]))
            for name, participant in self.participants.items()
            if participant["kind"] == kind
        ]

    def settlement(self, job: int) -> events.RoundSettled:
        """Return a job's latest `RoundSettled` event. Raises MissingDataError."""
        if not (found := self.history.find(events.RoundSettled, job_id=job)):
            raise MissingDataError(f"job {job} has no final result on chain")
        return found[-1]

    def latest_evidence(self, job: int) -> Any:
        """Return the evidence document of a job's latest final result. Raises MissingDataError."""
        return self.ipfs.get_node(Cid.parse(self.settlement(job).result.evidence_cid))

    def paid(self, address: str) -> int:
        """Return the rewards and fees paid to an address, in wei."""
        payments = self.history.find(events.Claimed) + self.history.find(events.FeePaid)
        return sum(e.amount for e in payments if _same(e.account, address))

    def slashed(self, role: Role, address: str) -> int:
        """Return the total slashed from an address's stake in a role, in wei."""
        slashed = self.history.find(events.Slashed, role=role)
        return sum(e.amount for e in slashed if _same(e.operator, address))


def chain_facts(sources: Sources) -> dict[str, Any]:
    """Return whether each contract has code."""
    rpc, addresses = sources.client.rpc, sources.client.deployment.addresses
    codes = {name: rpc.request("eth_getCode", address, "latest") for name, address in addresses.items()}
    return {"contracts": {name: code not in {"0x", ""} for name, code in codes.items()}}


def scoring_facts(sources: Sources) -> dict[str, Any]:
    """Return who decided the campaign's final result, and the weight that backed it."""
    settled = sources.settlement(sources.job(Kind.CAMPAIGN))
    vote = sources.client.voting.vote(settled.vote_id)
    ballots = sources.history.find(events.BallotRevealed, vote_id=settled.vote_id)
    return {
        "decided_by": "jury" if vote.snapshot else "committee",
        "backing": sum(e.weight for e in ballots if e.ballot.result.root == settled.result.root),
        "total": vote.total,
    }


def contributor_facts(sources: Sources) -> dict[str, Any]:
    """Return each contributor's submitted and accepted items, mean score in [0, 1] and payment."""
    campaign = sources.job(Kind.CAMPAIGN)
    scores = read_scores(sources.latest_evidence(campaign))
    facts = {}
    for name, address in sources.of_kind("contributor"):
        entries = [entry for entry in scores.submissions if _same(entry.contributor, address)]
        buckets = b"".join(entry.buckets for entry in entries)
        revealed = sources.history.find(events.Revealed, job_id=campaign)
        items = sum(e.item_count for e in revealed if _same(e.contributor, address))
        facts[name] = {
            "items": items,
            "accepted": sum(1 for bucket in buckets if bucket),
            "score": sum(buckets) / (BUCKETS * items) if items else 0.0,
            "paid_wei": sources.paid(address),
        }
    return facts


def validator_facts(sources: Sources) -> dict[str, Any]:
    """Return each validator's commits, reveals, payment and slashed stake."""

    def count(kind: type[events.BallotCommitted | events.BallotRevealed], address: str) -> int:
        return sum(_same(e.validator, address) for e in sources.history.find(kind))

    return {
        name: {
            "commits": count(events.BallotCommitted, address),
            "reveals": count(events.BallotRevealed, address),
            "paid_wei": sources.paid(address),
            "slashed_wei": sources.slashed(Role.VALIDATOR, address),
        }
        for name, address in sources.of_kind("validator")
    }


def dataset_facts(sources: Sources) -> dict[str, Any]:
    """Return the CID and the size of the dataset that the job trained on."""
    cid = training_facts(sources)["spec"]["dataset"]
    return {"cid": cid, "items": len(open_dataset(sources.ipfs, Cid.parse(cid)))}


def training_facts(sources: Sources) -> dict[str, Any]:
    """Return the training job's ID, its pay per sample and its spec."""
    job = sources.job(Kind.TRAINING)
    spec, terms = load_spec(sources.client, sources.ipfs, job)
    return {"job": job, "rate_per_sample_wei": terms.rate_per_sample, "spec": spec.model_dump(mode="json")}


def claim_facts(sources: Sources) -> dict[str, Any]:
    """Return published and claimed rewards by job, in wei."""
    ledgers = {job: sources.client.escrow.ledger(job) for job in range(1, sources.client.escrow.job_count() + 1)}
    return {str(job): {"published_wei": e.total, "claimed_wei": e.claimed} for job, e in ledgers.items() if e.total}


@contextlib.asynccontextmanager
async def archiving(history: EventStore, api: str) -> AsyncIterator[None]:
    """Copy posted segments to the node at `api`, because validators delete them and trainers exit after the job."""
    stored: set[str] = set()

    async def follow(ipfs: IpfsClient) -> None:
        while True:
            await asyncio.to_thread(history.refresh)
            for cid in {event.cid for event in history.find(events.RecordPosted)} - stored:
                with contextlib.suppress(ContentNotFoundError):  # retried on the next pass
                    data = await asyncio.to_thread(ipfs.cat, Cid.parse(cid), MAX_SEGMENT, timeout=ARCHIVE_TIMEOUT)
                    await asyncio.to_thread(ipfs.add, data)
                    stored.add(cid)
            await asyncio.sleep(1)

    with IpfsClient(api) as ipfs:
        task = asyncio.create_task(follow(ipfs))
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])
            if not task.cancelled():
                task.result()


def posted_segments(sources: Sources, job: int) -> dict[str, list[SegmentDocument]]:
    """Return the posted journal segments by lowercase trainer address, each verified against its digest.

    Unavailable segments are skipped: the trainer crashed before serving them and was not paid for them.
    """
    segments: dict[str, list[SegmentDocument]] = defaultdict(list)
    for event in sources.history.find(events.RecordPosted, job_id=job):
        try:
            data = sources.ipfs.cat(Cid.parse(event.cid), MAX_SEGMENT)
        except ContentNotFoundError:
            continue
        segments[event.trainer.lower()].append(read_segment(data, event.digest))
    return segments


def step_records(segments: Mapping[str, Sequence[SegmentDocument]]) -> dict[int, StepRecord]:
    """Return the record of each step. Raises MissingDataError on conflicting records."""
    found: dict[int, bytes] = {}
    for entry in (entry for posted in segments.values() for segment in posted for entry in segment.entries):
        if found.setdefault(entry.step, entry.record) != entry.record:
            raise MissingDataError(f"two trainers posted conflicting records for step {entry.step}")
    parsed = {step: records.decode(raw) for step, raw in sorted(found.items())}
    return {step: record for step, record in parsed.items() if isinstance(record, StepRecord)}


def trainer_facts(sources: Sources) -> dict[str, Any]:
    """Return each trainer's work, restarts, local batch sizes over time, payment and slashed stake."""
    job = sources.job(Kind.TRAINING)
    steps = step_records(posted_segments(sources, job))
    settled = {entry["account"]: entry for entry in sources.latest_evidence(job)["trainers"]}
    facts = {}
    for name, address in sources.of_kind("trainer"):
        work = settled.get(address.lower(), {})
        peer = str(work.get("peer", ""))
        facts[name] = {
            **_work_of(peer, steps),
            "samples_verified": int(work.get("samples_paid", 0)),
            "verdicts": dict(work.get("verdicts", {})),
            "paid_wei": sources.paid(address),
            "slashed_wei": sources.slashed(Role.TRAINER, address),
            "banned": sources.client.training.trainer(job, address).banned,
        }
    return facts


def step_continuity(steps: Mapping[int, StepRecord], planned: int) -> dict[str, Any]:
    """Count the steps and check that they form one run: starting at step 0, with increasing heights."""
    heights = [record.height for _step, record in sorted(steps.items())]
    rising = all(a < b for a, b in itertools.pairwise(heights))
    return {"steps": len(steps), "planned_steps": planned, "restarted_from_step_0": not (0 in steps and rising)}


def _work_of(peer: str, steps: Mapping[int, StepRecord]) -> dict[str, Any]:
    samples = {
        step: record.samples[record.contributors.index(peer)]
        for step, record in sorted(steps.items())
        if peer in record.contributors
    }
    present = [step for step, record in sorted(steps.items()) if peer in record.members]
    rejoins = [step for previous, step in itertools.pairwise(present) if step - 1 != previous and step - 1 in steps]
    worked = [step for step, count in samples.items() if count]
    return {
        "steps": len(worked),
        "samples": sum(samples.values()),
        "restarts": len(rejoins),
        "steps_after_restart": sum(step >= rejoins[-1] for step in worked) if rejoins else 0,
    }


def final_checkpoints(sources: Sources, segments: Mapping[str, Sequence[SegmentDocument]]) -> dict[str, str]:
    """Return the CID of each trainer's final checkpoint, by name."""
    return {
        sources.name_of(wallet): segment.checkpoint
        for wallet, posted in segments.items()
        for segment in posted
        if segment.checkpoint
    }


def test_samples(path: Path) -> Samples:
    """Load the sponsor's private test set, scaled like the job's dataset."""
    with np.load(path) as arrays:
        features = (arrays["X"] / MAX_PIXEL).astype(np.float32)
        return Samples({"input": features, "label": arrays["y"].astype(np.int32)})


def _same(one: object, other: object) -> bool:
    return str(one).lower() == str(other).lower()
