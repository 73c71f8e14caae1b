"""Read a job's results and the documents that they name."""

import contextlib
from collections.abc import Iterator
from typing import Annotated, Any

import msgspec

from hydra_node.chain.amounts import format_hydra
from hydra_node.chain.bindings.events import ResultProposed, RoundSettled
from hydra_node.chain.bindings.structs import Result
from hydra_node.chain.contracts.lifecycle import RETENTION_DAYS, retained_until
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.rewards.tree import InvalidRewardsError, RewardTree
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.curves import Curves
from hydra_node.errors import HydraError
from hydra_node.storage.errors import ContentNotFoundError, InvalidCidError, MalformedNodeError
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient

MAX_CARRYOVER_BYTES = 1 << 29


class InvalidSettlementError(HydraError):
    """A result's document is malformed or contradicts the result."""


class ResultUnavailableError(ContentNotFoundError):
    """Part of a job's result could not be fetched, which says nothing about what the job produced."""


class TrainerStatement(msgspec.Struct, frozen=True):
    """A trainer's cumulative entry in a settlement.

    `unpaid` counts samples by a key of `REASONS`, `verdicts` contributions, and `left_out` the steps in which each
    leader excluded its work. Its first `posts` posts have been processed, and the first `confirmed` need no
    attestation. `for_browsers` is the wei of a gateway's pay that went to its browsers or is withheld for them.
    """

    account: str
    peer: str = ""
    samples: int = 0
    samples_paid: int = 0
    unpaid: dict[str, int] = {}
    offence: str = ""
    posts: int = 0
    confirmed: int = 0
    verdicts: dict[str, int] = {}
    left_out: dict[str, int] = {}
    for_browsers: Annotated[str, msgspec.Meta(pattern=r"^[0-9]{0,78}\Z")] = ""

    def summary(self) -> dict[str, Any]:
        """Return the fields for JSON output."""
        return {name: getattr(self, name) for name in ("account", "samples", "samples_paid", "unpaid", "offence")}

    def explain(self, *, last: bool) -> str:
        """Say what was paid, why the rest was not, and what to do about it."""
        parts = [f"{self.samples_paid} of {self.samples} samples paid"]
        if self.for_browsers:
            parts.append(
                f"{format_hydra(int(self.for_browsers))} of that {'went to' if last else 'is for'} its browsers"
            )
        if self.offence:
            parts.append(f"banned and slashed: {self.offence}")
        for key, (reason, remedy) in REASONS.items():
            if count := self.unpaid.get(key):
                parts.append(f"{count} {'forfeited' if last else 'not paid yet'}: {reason} ({remedy})")
        return "; ".join(parts)


_STAY_ONLINE = "no stake is at risk; keep the trainer running with the same data directory until a job is settled"
REASONS = {
    "pending": ("their pay period is still open", "no action is needed"),
    "unposted": ("they were not posted on chain", _STAY_ONLINE),
    "missing": ("validators could not fetch the evidence", _STAY_ONLINE),
    "unverified": ("the step's record lacks a valid signature for them", "no stake is at risk"),
    "misled": ("work in their pay period began from a wrong state", "no stake is lost; a peer may have sent it"),
    "forwarded": ("their pay period includes a false result of a browser", "no stake is lost; raise --check-rate"),
    "vetoed": ("jurors found a false gradient in an unfinished audit", "no stake is lost; run: hydra-node doctor"),
    "banned": ("a ban voids unsettled work", "to check or appeal, see: hydra-validator verify --help"),
    "uncleared": ("validators could not confirm posted steps that the swarm abandoned", _STAY_ONLINE),
    "voided": ("a rollback voided them", "no stake is lost; a convicted trainer's stake, if any, compensates for them"),
}


class _Retention(msgspec.Struct):
    retained: list[tuple[str, str]]


class SettlementDocument(msgspec.Struct, frozen=True):
    """The evidence document of a training round.

    Attributes:
        leaves: The leaves of the rewards tree.
        steps: The number of verified steps.
        checkpoint: CID of the training state after them; empty at step 0 and in the last result.
        carryover: CID of the auditors' state; empty in the last result.
        model: CID of the parameters, once all steps are verified or the job ends.
        ejected: Lowercase wallets that may take no further part, but are not slashed for that.
        rollback: The reason for a rollback.
        curves: The metrics that trainers reported for the verified steps. The values are not audited.
    """

    leaves: list[Any]
    trainers: tuple[TrainerStatement, ...] = ()
    steps: int = 0
    checkpoint: str = ""
    carryover: str = ""
    model: str = ""
    ejected: tuple[str, ...] = ()
    rollback: str = ""
    curves: Curves = Curves()

    def statement(self, account: str) -> TrainerStatement:
        return next((each for each in self.trainers if each.account == account.lower()), TrainerStatement(account))

    def rewards(self) -> dict[str, int]:
        """Return the cumulative rewards in wei, by lowercase wallet."""
        return {leaf["account"].lower(): int(leaf["cumulative"]) for leaf in self.leaves}

    def tree(self, settled: RoundSettled | ResultProposed) -> RewardTree:
        """Return the reward tree. Raises InvalidRewardsError unless it has the settled root."""
        return RewardTree.from_document(settled.job_id, {"leaves": self.leaves}, settled.result.root)

    def retained(self, ipfs: IpfsClient) -> set[str]:
        """Return the CIDs of processed files that later rounds may need. Blocking; raises StorageError."""
        if not self.carryover:
            return set()
        try:
            carried = msgspec.msgpack.decode(ipfs.cat(Cid.parse(self.carryover), MAX_CARRYOVER_BYTES), type=_Retention)
        except (msgspec.DecodeError, RecursionError) as error:
            raise InvalidSettlementError(f"invalid carryover {self.carryover}: {error}") from error
        return {cid for _, cid in carried.retained}


def settled_rounds(history: EventStore, job_id: int) -> list[RoundSettled]:
    """Return a job's `RoundSettled` events, whose results can no longer be appealed, in order."""
    return history.find(RoundSettled, job_id=job_id)


@contextlib.contextmanager
def fetching_result(history: EventStore, job_id: int, what: str, alternative: str = "") -> Iterator[None]:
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
