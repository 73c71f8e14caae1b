"""The report's data, collected only from the chain and the block store."""

import itertools
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from examples.demo.participants import Part, names
from hydra_node.allreduce.core.record import StepRecord, find_valid_signers
from hydra_node.chain.bindings import events
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Kind, Role
from hydra_node.chain.events.store import EventStore
from hydra_node.datasets.sharded import open_dataset
from hydra_node.errors import HydraError
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.protocol import settlements
from hydra_node.protocol.campaigns.documents import download_scores
from hydra_node.protocol.campaigns.scores import Standing
from hydra_node.protocol.jobs.certified_head import certified_head_of
from hydra_node.protocol.jobs.job_files import load_spec
from hydra_node.protocol.jobs.registration import enrollment_of
from hydra_node.protocol.jobs.segments import SignatureVerifier, fetch_segment


class MissingDataError(HydraError):
    """Data that the demo should have produced is missing from the chain or the store."""


@dataclass(frozen=True, slots=True)
class Sources:
    """The report's data sources: contracts, events, block store and the participants' addresses by name."""

    client: ChainClient
    ipfs: Blocks
    addresses: Mapping[str, str]

    @property
    def history(self) -> EventStore:
        return self.client.history

    def name_of(self, address: str) -> str:
        """Return the participant's name, or the address if it is unknown."""
        known = {each.lower(): name for name, each in self.addresses.items()}
        return known.get(address.lower(), address)

    def job(self, kind: Kind) -> int:
        """Return the ID of the latest campaign or training job. Raises MissingDataError."""
        opened = self.history.find(events.JobOpened, kind=kind)
        if not opened:
            raise MissingDataError(f"no {kind.name.lower()} was opened")
        return opened[-1].job_id

    def playing(self, part: Part) -> list[tuple[str, str]]:
        """Return (name, address) for every participant with this part."""
        return [(name, self.addresses[name]) for name in names(part)]

    def settlement(self, job: int) -> events.RoundSettled:
        """Return a job's latest `RoundSettled` event. Raises MissingDataError."""
        found = self.history.find(events.RoundSettled, job_id=job)
        if not found:
            raise MissingDataError(f"job {job} has no final result on chain")
        return found[-1]

    def paid(self, address: str) -> int:
        """Return the rewards and fees paid to an address, in wei, without those for accusations."""
        payments = self.history.find(events.Claimed) + self.history.find(events.FeePaid)
        return sum(e.amount for e in payments if e.account == address)

    def slashed(self, role: Role, address: str) -> int:
        """Return the total slashed from an address's stake in a role, in wei."""
        return sum(event.amount for event in self.history.find(events.Slashed, role=role, operator=address))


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
    """Return each contributor's submitted and accepted items, and its payment."""
    campaign = sources.job(Kind.CAMPAIGN)
    scores = download_scores(sources.ipfs, sources.settlement(campaign).result.evidence_cid)
    facts = {}
    for name, address in sources.playing(Part.CONTRIBUTOR):
        entries = [entry for entry in scores.submissions if entry.contributor.lower() == address.lower()]
        revealed = sources.history.find(events.Revealed, job_id=campaign, contributor=address)
        facts[name] = {
            "items": sum(event.item_count for event in revealed),
            "accepted": sum(len(entry.accepted) for entry in entries),
            "rejections": ", ".join(map(scores.explain, entries)),
            "invited": any(entry.standing is not Standing.STRANGER for entry in entries),
            "paid_wei": sources.paid(address),
        }
    return facts


def validator_facts(sources: Sources) -> dict[str, Any]:
    """Return how many votes each validator has copied and revealed, its payment and its slashed stake."""
    authors: dict[bytes, str] = {}
    for event in sources.history.find(events.BallotCommitted):
        authors.setdefault(event.commitment, event.validator)
    facts = {}
    for name, address in sources.playing(Part.VALIDATOR):
        commits = sources.history.find(events.BallotCommitted, validator=address)
        bounties = sources.history.find(events.AccuserRewarded, accuser=address)
        facts[name] = {
            "copied": sum(authors[event.commitment] != address for event in commits),
            "reveals": len(sources.history.find(events.BallotRevealed, validator=address)),
            "paid_wei": sources.paid(address) + sum(event.amount for event in bounties),
            "convictions": len(bounties),
            "slashed_wei": sources.slashed(Role.VALIDATOR, address),
        }
    return facts


def training_facts(sources: Sources) -> dict[str, Any]:
    """Describe the training job, its run and its model. Raises MissingDataError."""
    job = sources.job(Kind.TRAINING)
    spec, terms = load_spec(sources.client, sources.ipfs, job)
    steps = step_records(sources, job)
    document = settlements.read(sources.ipfs, sources.settlement(job))
    if not steps or not document.model:
        raise MissingDataError("the job ended without a model")
    return {
        "spec": spec.to_dict(),
        "rate_per_sample_wei": terms.rate_per_sample,
        "rows": len(open_dataset(sources.ipfs, Cid.parse(spec.dataset))),
        "model": document.model,
        "steps": len(steps),
        "false_steps": document.false_steps,
        "launches_began_at": [restart.step for restart in certified_head_of(sources.history, job).restarts],
        # Each of them has signed the digest of the state from which it started.
        "signers_of_last_state": len(find_valid_signers(steps[max(steps)], SignatureVerifier().verify)),
    }


def claim_facts(sources: Sources) -> dict[str, Any]:
    """Return published and claimed rewards by job, in wei."""
    ledgers = {job: sources.client.escrow.ledger(job) for job in range(1, sources.client.escrow.job_count() + 1)}
    return {str(job): {"published_wei": e.total, "claimed_wei": e.claimed} for job, e in ledgers.items() if e.total}


def step_records(sources: Sources, job: int) -> dict[int, StepRecord]:
    """Return the record of each certified step. Raises StorageError or InvalidEvidenceError."""
    segments = (fetch_segment(sources.ipfs, each) for each in certified_head_of(sources.history, job).certifications)
    return {step.record.step: step.record for segment in segments for step in segment}


def trainer_facts(sources: Sources) -> dict[str, Any]:
    """Return each trainer's certified work, restarts, payment and punishment."""
    job = sources.job(Kind.TRAINING)
    steps = step_records(sources, job)
    document = settlements.read(sources.ipfs, sources.settlement(job))
    peers = {wallet: peer for peer, wallet in enrollment_of(sources.client, job).wallets.items()}
    expelled = certified_head_of(sources.history, job).expelled
    facts = {}
    for name, address in sources.playing(Part.TRAINER):
        statement = document.statement(address)
        facts[name] = {
            **_work_of(peers.get(address, ""), steps),
            "offense": statement.offense,
            "paid_wei": sources.paid(address),
            "slashed_wei": sources.slashed(Role.TRAINER, address),
            "expelled": address in expelled,
        }
    return facts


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
        "steps_after_restart": len([step for step in worked if rejoins and step >= rejoins[-1]]),
    }
