"""Read a job's results and the documents that they name."""

import contextlib
from collections.abc import Iterator
from typing import Any, NamedTuple, Self

import msgspec

from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.bindings.events import AppealDecided, ResultProposed, RoundFailed, RoundSettled, VoteOpened
from hydra_node.chain.bindings.structs import Result
from hydra_node.chain.contracts.lifecycle import RETENTION_DAYS, retained_until
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.rewards import InvalidRewardsError, RewardTree
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.errors import RefusedInputError
from hydra_node.ipfs.errors import ContentNotFoundError, InvalidCidError, MalformedNodeError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol.learning_curve import Curve


class InvalidSettlementError(RefusedInputError):
    """A result's document is malformed or contradicts the result."""


class ResultUnavailableError(ContentNotFoundError):
    """Part of a job's result could not be fetched, which says nothing about what the job produced."""


class AccusationVerdict(NamedTuple):
    """An entry of a training result: slash the `culprit` of an accusation or, without one, burn the accuser's bond."""

    accusation: int
    culprit: str = "0x" + "00" * 20

    def encode(self) -> int:
        """Return the word that `TrainingRegistry` reads."""
        return self.accusation << 160 | int(self.culprit, 16)

    @classmethod
    def decode(cls, word: int) -> Self:
        accusation, culprit = divmod(word, 2**160)
        return cls(accusation, f"0x{culprit:040x}")


class TrainerStatement(msgspec.Struct, frozen=True):
    """A trainer's `samples` in certified records so far, all of which are paid, and its `offense`, if any."""

    account: str
    peer: str = ""
    samples: int = 0
    offense: str = ""

    def summary(self) -> dict[str, Any]:
        """Return the fields for JSON output."""
        return {"account": self.account, "samples": self.samples, "offense": self.offense}

    def explain(self) -> str:
        """Say what was paid, and why the trainer was banned, which costs its stake."""
        paid = f"{self.samples:,} certified samples paid"
        return f"{paid}; banned: it {self.offense}" if self.offense else paid


class SettlementDocument(msgspec.Struct, frozen=True):
    """The evidence document of a training round. Everything in it is cumulative.

    Attributes:
        leaves: The leaves of the rewards tree.
        trainers: Everyone who has certified samples or an offense.
        steps: The number of steps that are paid.
        segments: The number of certificates that cover the paid steps.
        model: CID of the parameters after the paid steps. Only a closing round names it.
        false_steps: The paid steps that an accusation has proved false. The model includes their updates.
        losses: What the trainers signed as their losses.
        replayed_steps: How many of the paid steps the validator of a hosted network reports to have replayed in full.
            None before the closing round, on other chains, and at the audit rates 0 and 1.
    """

    leaves: list[Any]
    trainers: tuple[TrainerStatement, ...] = ()
    steps: int = 0
    segments: int = 0
    model: str = ""
    false_steps: tuple[int, ...] = ()
    losses: Curve = ()
    replayed_steps: int | None = None

    def statement(self, account: str) -> TrainerStatement:
        return next((each for each in self.trainers if each.account == account.lower()), TrainerStatement(account))

    def rewards(self) -> dict[str, int]:
        """Return the cumulative rewards in wei, by lowercase wallet."""
        return {leaf["account"].lower(): int(leaf["cumulative"]) for leaf in self.leaves}

    def tree(self, settled: RoundSettled | ResultProposed) -> RewardTree:
        """Return the reward tree. Raises InvalidRewardsError unless it has the settled root."""
        return RewardTree.from_document(settled.job_id, {"leaves": self.leaves}, settled.result.root)


def settled_rounds(history: EventStore, job_id: int) -> list[RoundSettled]:
    """Return a job's `RoundSettled` events, whose results can no longer be appealed, in order."""
    return history.find(RoundSettled, job_id=job_id)


def round_stage(history: EventStore, job_id: int) -> VoteOpened | ResultProposed | None:
    """Return a job's running vote, or its result that can be appealed, or None between rounds."""
    kinds = (VoteOpened, ResultProposed, RoundSettled, RoundFailed)
    stages = [event for kind in kinds for event in history.find(kind, job_id=job_id)]
    latest = max(stages, key=ContractEvent.position, default=None)
    if not isinstance(latest, VoteOpened | ResultProposed):
        return None
    if history.find(AppealDecided, job_id=job_id, vote_id=latest.vote_id):  # the jury has let the result stand
        return history.find(ResultProposed, job_id=job_id)[-1]
    return latest


@contextlib.contextmanager
def explain_missing_result(history: EventStore, job_id: int, what: str, alternative: str = "") -> Iterator[None]:
    """Raise ResultUnavailableError about `what` if no peer provides content. `alternative` extends the remedy."""
    try:
        yield
    except ContentNotFoundError as error:
        until = retained_until(history, job_id)
        period = f"until {format_timestamp(until)}" if until else f"for {RETENTION_DAYS} days after the job ends"
        raise ResultUnavailableError(
            f"{what} is unavailable: this node lacks it and no reachable peer provided it",
            remedy=f"validators keep it {period}; retry when a node that has it is online{alternative}",
        ) from error


def read(ipfs: IpfsClient, settled: RoundSettled | ResultProposed, timeout: float | None = None) -> SettlementDocument:
    """Return the document of a `RoundSettled` or `ResultProposed` event, like `fetch`."""
    return fetch(ipfs, settled.job_id, settled.result, timeout)


def fetch(ipfs: IpfsClient, job_id: int, result: Result, timeout: float | None = None) -> SettlementDocument:
    """Return a result's document. Blocking; raises ContentNotFoundError or InvalidSettlementError."""
    try:
        document = msgspec.convert(ipfs.get_node(Cid.parse(result.evidence_cid), timeout=timeout), SettlementDocument)
        tree = RewardTree.from_document(job_id, {"leaves": document.leaves}, result.root)
    except (InvalidCidError, MalformedNodeError, InvalidRewardsError, msgspec.ValidationError) as error:
        raise InvalidSettlementError(f"invalid settlement document of job {job_id}: {error}") from error
    if tree.total != result.total:
        raise InvalidSettlementError(f"the rewards of job {job_id} total {tree.total}", expected=str(result.total))
    return document
