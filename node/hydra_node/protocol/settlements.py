"""Read the results on which validators vote, and the document that details a training job's result.

A job is paid in *rounds*. In each round, the validators vote on a result, which consists of the Merkle root of all
rewards so far and the CID of a document with the details. A result is *proposed* at first, and *settled* once it can no
longer be appealed.
"""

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
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.errors import ContentNotFoundError, InvalidCidError, MalformedNodeError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.protocol.learning_curve import Curve


class InvalidSettlementError(RefusedInputError):
    """The document behind a training job's result is malformed, or its rewards differ from those on chain."""


class ResultUnavailableError(ContentNotFoundError):
    """A file of a job's result could not be downloaded from any peer. The result may still exist on an offline node."""


class AccusationVerdict(NamedTuple):
    """The validators' decision on one accusation of cheating, as it is listed in a training result's penalties.

    Attributes:
        accusation: The number of the accusation within its job.
        culprit: The address of the trainer whose stake is slashed. The zero address dismisses the accusation, which
            burns the accuser's deposit.
    """

    accusation: int
    culprit: str = "0x" + "00" * 20

    def encode(self) -> int:
        """Pack the verdict into the 256-bit integer that the `TrainingRegistry` contract reads."""
        return self.accusation << 160 | int(self.culprit, 16)

    @classmethod
    def decode(cls, word: int) -> Self:
        """Unpack a verdict from the integer that `encode` returns."""
        accusation, culprit = divmod(word, 2**160)
        return cls(accusation, f"0x{culprit:040x}")


class TrainerStatement(msgspec.Struct, frozen=True):
    """One trainer's entry in the result of a training job.

    Attributes:
        account: The trainer's address, in lowercase.
        peer: The trainer's peer ID.
        samples: How many samples it has processed in certified steps so far. All of them are paid.
        offense: What it was convicted of, as a phrase that follows "it", or "" if it was not convicted.
    """

    account: str
    peer: str = ""
    samples: int = 0
    offense: str = ""

    def summary(self) -> dict[str, Any]:
        """Return the trainer's account, paid samples and offense as a dictionary for JSON output."""
        return {"account": self.account, "samples": self.samples, "offense": self.offense}

    def explain(self) -> str:
        """Return a line that tells the trainer how many samples were paid and, if it was banned from the job, why."""
        paid = f"{self.samples:,} certified samples paid"
        return f"{paid}; banned: it {self.offense}" if self.offense else paid


class SettlementDocument(msgspec.Struct, frozen=True):
    """The details behind a training job's result: who is paid how much, for which steps, and for which model.

    Validators publish one such document on IPFS each time that they vote on the job's pay. All of its figures are
    cumulative since the start of the job.

    Attributes:
        leaves: The leaves of the Merkle tree of rewards, one for each paid account.
        trainers: An entry for every trainer that has certified samples or an offense.
        steps: The number of steps that are paid.
        segments: The number of certificates that cover the paid steps.
        model: The CID of the parameters after the paid steps. Only the job's last result names it.
        false_steps: The paid steps that an accusation has proved false. The model includes their updates.
        losses: The curve of the training losses that the trainers signed.
        replayed_steps: How many of the paid steps the validator of a hosted network reports to have recomputed in full.
            It is None before the last result, on other chains, and at the audit rates 0 and 1.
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
        """Return the entry of the trainer with the address `account`, or an empty entry if the document has none."""
        return next((each for each in self.trainers if each.account == account.lower()), TrainerStatement(account))

    def rewards(self) -> dict[str, int]:
        """Return each account's cumulative reward in wei, keyed by its lowercase address."""
        return {leaf["account"].lower(): int(leaf["cumulative"]) for leaf in self.leaves}

    def tree(self, settled: RoundSettled | ResultProposed) -> RewardTree:
        """Rebuild the Merkle tree of rewards, from which claims are proved.

        Raises:
            InvalidRewardsError: The tree's root is not the one in the event `settled`.
        """
        return RewardTree.from_document(settled.job_id, {"leaves": self.leaves}, settled.result.root)


def settled_rounds(history: EventStore, job_id: int) -> list[RoundSettled]:
    """Return the `RoundSettled` events of a job, oldest first. Each holds a result that can no longer be appealed."""
    return history.find(RoundSettled, job_id=job_id)


def round_stage(history: EventStore, job_id: int) -> VoteOpened | ResultProposed | None:
    """Return the event that shows how far the validators' current vote on a job's pay has come.

    Returns:
        `VoteOpened` while validators vote, `ResultProposed` while their result can be appealed, or None if no vote is
        under way.
    """
    kinds = (VoteOpened, ResultProposed, RoundSettled, RoundFailed)
    stages = [event for kind in kinds for event in history.find(kind, job_id=job_id)]
    latest = max(stages, key=ContractEvent.position, default=None)
    if not isinstance(latest, VoteOpened | ResultProposed):
        return None
    if history.find(AppealDecided, job_id=job_id, vote_id=latest.vote_id):  # the jury has let the result stand
        return history.find(ResultProposed, job_id=job_id)[-1]
    return latest


@contextlib.contextmanager
def explain_missing_result(history: EventStore, job_id: int, what: str) -> Iterator[None]:
    """Turn a failed download of a job's files within the block into an error that says how long validators keep them.

    Args:
        history: The chain's events.
        job_id: The job or campaign to which the files belong.
        what: The subject of the error message, such as "the model of job 3".

    Raises:
        ResultUnavailableError: The block raised `ContentNotFoundError`.
    """
    try:
        yield
    except ContentNotFoundError as error:
        until = retained_until(history, job_id)
        period = f"until {format_timestamp(until)}" if until else f"for {RETENTION_DAYS} days after the job ends"
        raise ResultUnavailableError(
            f"{what} is unavailable: this node lacks it and no reachable peer provided it",
            remedy=f"validators keep it {period}; retry when a node that has it is online",
        ) from error


def read(ipfs: Blocks, settled: RoundSettled | ResultProposed, timeout: float | None = None) -> SettlementDocument:
    """Download and verify the document behind the training result in the event `settled`. Blocking; see `fetch`."""
    return fetch(ipfs, settled.job_id, settled.result, timeout)


def fetch(ipfs: Blocks, job_id: int, result: Result, timeout: float | None = None) -> SettlementDocument:
    """Download the document behind a training job's `result`, and check that its rewards match that result. Blocking.

    Raises:
        ContentNotFoundError: No peer provided the document.
        InvalidSettlementError: The document is malformed, or its rewards have another Merkle root or total.
    """
    try:
        document = msgspec.convert(ipfs.get_node(Cid.parse(result.evidence_cid), timeout=timeout), SettlementDocument)
        tree = RewardTree.from_document(job_id, {"leaves": document.leaves}, result.root)
    except (InvalidCidError, MalformedNodeError, InvalidRewardsError, msgspec.ValidationError) as error:
        raise InvalidSettlementError(f"invalid settlement document of job {job_id}: {error}") from error
    if tree.total != result.total:
        raise InvalidSettlementError(f"the rewards of job {job_id} total {tree.total}", expected=str(result.total))
    return document
