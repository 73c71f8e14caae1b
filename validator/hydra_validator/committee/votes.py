"""Votes and proposals as recorded by events, and ballots as stored between commit and reveal."""

from dataclasses import dataclass, replace

import msgspec
from eth_hash.auto import keccak

from hydra_node.chain.abi.codec import encode_values
from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.structs import Ballot, Result, Vote
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_validator.committee.judge import ProposedResult, VoteInputs

ABSTENTION = Ballot(Result(bytes(32), 0, last=False, penalties=[], evidence_cid=""), 0, fault=False)


@dataclass(frozen=True, slots=True)
class SealedBallot:
    """A ballot and the salt of its commitment."""

    ballot: Ballot
    salt: bytes

    @classmethod
    def seal(cls, client: ChainClient, opened: events.VoteOpened, ballot: Ballot) -> "SealedBallot":
        """Add a salt that derives from the wallet, so that any machine with the wallet can reveal the ballot."""
        # After a reorg, the same ID can name another vote, and the first one's salt may have been revealed.
        return cls(ballot, client.derive_secret(f"ballot-salt/{opened.vote_id}/{opened.block_hash.hex()}"))

    @classmethod
    def load(cls, secrets: SecretStore, key: str) -> "SealedBallot | None":
        record = secrets.get(key)
        return None if record is None else msgspec.json.decode(str(record["json"]), type=cls)

    def save(self, secrets: SecretStore, key: str) -> None:
        secrets.put(key, {"json": msgspec.json.encode(self).decode()})

    def commitment(self, client: ChainClient, vote_id: int) -> bytes:
        """Return `Voting.commitmentOf` without disclosing the ballot to the RPC provider."""
        values = (client.deployment.chain_id, client.voting.address, vote_id, client.address, self.ballot, self.salt)
        return keccak(encode_values(("uint256", "address"), "Voting", "commitmentOf", values))


def schedule(history: EventStore, opened: events.VoteOpened) -> Vote:
    """Return the vote of a `VoteOpened` event with its current deadlines."""
    vote = opened.vote
    # The contract shortens a phase once enough voters have acted in it, so the opening event's times may be stale.
    for event in history.find(events.VoteRescheduled, vote_id=opened.vote_id)[-1:]:
        vote = replace(vote, report_end=event.report_end, commit_end=event.commit_end, reveal_end=event.reveal_end)
    return vote


def inputs_of(history: EventStore, vote_id: int) -> VoteInputs:
    """Return the reports of a vote so far."""
    (vote,) = history.find(events.VoteOpened, vote_id=vote_id)
    (opened,) = history.find(events.RoundOpened, job_id=vote.job_id, round=vote.round)
    reports = ((event.weight, event.holdings) for event in history.find(events.Reported, vote_id=vote_id))
    terms = vote.vote
    return VoteInputs(
        opened, vote_id, terms.quorum, tuple(each for each in reports if each[1]), by_jury=terms.attempt > 0
    )


def proposal_of(history: EventStore, event: events.ResultProposed | events.RoundSettled) -> ProposedResult:
    """Return the result of a `ResultProposed` or `RoundSettled` event with its inputs and latest challenger."""
    appeals = history.find(events.Appealed, job_id=event.job_id, round=event.round)
    challenger = appeals[-1].challenger.lower() if appeals else ""
    return ProposedResult(inputs_of(history, event.vote_id), event.result, challenger)
