"""Read the state of a vote from the chain's events, and compute the commitment that hides a ballot until its reveal."""

from dataclasses import replace

from eth_hash.auto import keccak

from hydra_node.chain.abi.codec import encode_values
from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.structs import Ballot, Result, Vote
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.events.store import EventStore
from hydra_validator.committee.judge import ProposedResult, VoteInputs

ABSTENTION = Ballot(Result(bytes(32), 0, last=False, penalties=[], evidence_cid=""), 0, fault=False)
"""The ballot of a validator that could not compute a result. It forfeits the fee, but costs no stake."""


def salt_of(client: ChainClient, opened: events.VoteOpened) -> bytes:
    """Return the secret salt of this validator's commitment in a vote.

    The salt is derived from the wallet, so that any machine with the wallet can reveal the ballot.
    """
    # After a reorg, the same ID can name another vote, and the first one's salt may have been revealed.
    return client.derive_secret(f"ballot-salt/{opened.vote_id}/{opened.block_hash.hex()}")


def commitment_of(client: ChainClient, opened: events.VoteOpened, ballot: Ballot) -> bytes:
    """Return the hash by which this validator commits to a ballot before it reveals the ballot.

    This equals the contract's `Voting.commitmentOf`, but calling that would disclose the ballot to the RPC provider.
    """
    salt = salt_of(client, opened)
    values = (client.deployment.chain_id, client.voting.address, opened.vote_id, client.address, ballot, salt)
    return keccak(encode_values(("uint256", "address"), "Voting", "commitmentOf", values))


def current_schedule(history: EventStore, opened: events.VoteOpened) -> Vote:
    """Return the vote that `opened` announces, with the deadlines of its three phases as they stand now."""
    vote = opened.vote
    # The contract shortens a phase once enough voters have acted in it, so the opening event's times may be stale.
    for event in history.find(events.VoteRescheduled, vote_id=opened.vote_id)[-1:]:
        vote = replace(vote, report_end=event.report_end, commit_end=event.commit_end, reveal_end=event.reveal_end)
    return vote


def inputs_of(history: EventStore, vote_id: int) -> VoteInputs:
    """Return the reports so far in which the voters of a vote have said which inputs they hold."""
    (vote,) = history.find(events.VoteOpened, vote_id=vote_id)
    (opened,) = history.find(events.RoundOpened, job_id=vote.job_id, round=vote.round)
    reported = history.find(events.Reported, vote_id=vote_id)
    reports = tuple((event.weight, event.holdings) for event in reported if event.holdings)
    return VoteInputs(opened, vote_id, vote.vote.quorum, reports, by_jury=vote.vote.attempt > 0)


def proposal_of(history: EventStore, event: events.ResultProposed | events.RoundSettled) -> ProposedResult:
    """Return the result that `event` announces, with the reports of its vote and the round's latest challenger."""
    appeals = history.find(events.Appealed, job_id=event.job_id, round=event.round)
    challenger = appeals[-1].challenger.lower() if appeals else ""
    return ProposedResult(inputs_of(history, event.vote_id), event.result, challenger)
