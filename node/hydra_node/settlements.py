"""Read a training job's settlements and the documents that validators published with them.

The contract counts votes for a reward root, not for a document. The root proves a document's leaves; any other field
is reliable only if most of the stake behind the settlement published the same value.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import msgspec

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.projection import project_events
from hydra_node.chain.enums import Role, State
from hydra_node.chain.events.logs import Event
from hydra_node.chain.events.store import POLL_SECONDS, EventStore
from hydra_node.chain.rewards.tree import InvalidRewardsError, RewardTree
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.storage.errors import ContentNotFoundError, InvalidCidError, MalformedNodeError
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient

EXIT_MARGIN = 0.1  # fraction of a job's lifetime that is reserved for settling before the sponsor can withdraw

T = TypeVar("T")
_log = logging.getLogger(__name__)


class TrainerStatement(msgspec.Struct, frozen=True):
    """A trainer's cumulative entry in a settlement.

    `unpaid` counts samples by a key of `REASONS`. `undrawn` lists the record IDs of recent deletable contributions.
    """

    account: str
    samples: int = 0
    samples_paid: int = 0
    unpaid: dict[str, int] = {}
    offence: str = ""
    undrawn: tuple[int, ...] = ()

    def summary(self) -> dict[str, Any]:
        """Return the fields for JSON output."""
        return {name: getattr(self, name) for name in ("account", "samples", "samples_paid", "unpaid", "offence")}

    def explain(self, *, last: bool) -> str:
        """Say what was paid, why the rest was not, and what to do about it."""
        parts = [f"{self.samples_paid} of {self.samples} samples paid"]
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
    "unverified": ("the audit could not confirm them", "no stake is at risk; check the device or use --device cpu"),
    "diverged": ("work in their pay period began from a wrong state", "no stake is lost; a peer may have sent it"),
    "capped": ("too many audits of this machine were inconclusive", "no stake is lost; next time try --device cpu"),
    "banned": ("a ban voids unsettled work", "to check or appeal, see: hydra-validator verify --help"),
    "unfunded": ("the job's escrow is exhausted", "ask the sponsor to top it up"),
}


class SettlementDocument(msgspec.Struct, frozen=True):
    """The fields that clients read: reward leaves, the replayed model's CID and the digests of missing evidence."""

    leaves: list[Any]
    trainers: tuple[TrainerStatement, ...] = ()
    model: str = ""
    missing: tuple[bytes, ...] = ()

    def statement(self, account: str) -> TrainerStatement:
        return next((each for each in self.trainers if each.account == account.lower()), TrainerStatement(account))

    def tree(self, settled: Event) -> RewardTree:
        """Return the reward tree. Raises InvalidRewardsError unless it has the settled root."""
        return RewardTree.from_document(settled.args["jobId"], {"leaves": self.leaves}, bytes(settled.args["root"]))


def closing_time(opened: Event) -> int:
    """Return the chain time at which validators end a job at the latest, given its `JobOpened` event."""
    return int(opened.args["exitTime"] - EXIT_MARGIN * (opened.args["exitTime"] - opened.timestamp))


def settled_rounds(history: EventStore, job_id: int) -> list[Event]:
    """Return the `RoundSettled` events that no dispute has overturned, in order."""
    rounds: list[Event] = []
    events = history.find("RoundSettled", jobId=job_id) + history.find("RoundReopened", jobId=job_id)
    for event in sorted(events, key=_position):
        if event.name == "RoundSettled":
            rounds.append(event)
        else:
            rounds.pop()
    return rounds


def backed_cids(history: EventStore, settled: Event) -> list[tuple[str, float]]:
    """Return the document CIDs of a settlement's backers with their fractions of the backing stake, largest first."""
    before = [event for event in history.all() if _position(event) < _position(settled)]
    stakes = project_events([event for event in before if event.contract == "StakeManager"])
    votes = [e.args for e in before if e.name == "Attested" and e.args["jobId"] == settled.args["jobId"]]
    backing: Counter[str] = Counter()
    for validator, vote in {vote["validator"]: vote for vote in votes}.items():
        if vote["outcome"] == votes[-1]["outcome"]:
            backing[vote["evidenceCid"]] += stakes.stake(Role.VALIDATOR, validator).active
    return [(cid, stake / backing.total()) for cid, stake in backing.most_common()]


def documents(
    history: EventStore, ipfs: IpfsClient, settled: Event, timeout: float | None = None
) -> Iterator[tuple[SettlementDocument, float]]:
    """Yield the available documents that match the settled root, with their fractions of the backing stake."""
    for cid, share in backed_cids(history, settled):
        try:
            document = msgspec.convert(ipfs.get_node(Cid.parse(cid), timeout=timeout), SettlementDocument)
            document.tree(settled)
        except (
            ContentNotFoundError,
            InvalidCidError,
            MalformedNodeError,
            InvalidRewardsError,
            msgspec.ValidationError,
        ) as error:
            _log.info("skipping settlement document %s: %s", cid, error)
        else:
            yield document, share


def read(history: EventStore, ipfs: IpfsClient, settled: Event, timeout: float | None = None) -> SettlementDocument:
    """Return the available document with the most backing. Raises ContentNotFoundError."""
    for document, _share in documents(history, ipfs, settled, timeout):
        return document
    raise ContentNotFoundError(
        f"no peer provided the settlement of job {settled.args['jobId']}", remedy="check that a validator is online"
    )


def majority(backed: Iterator[tuple[SettlementDocument, float]], field: Callable[[SettlementDocument], T]) -> T | None:
    """Return the value of a field that more than half of the backing stake published, if any."""
    shares: dict[T, float] = {}
    for document, share in backed:
        value = field(document)
        shares[value] = shares.get(value, 0.0) + share
        if shares[value] > 1 / 2:
            return value
    return None


def is_final(client: ChainClient, job_id: int, *, or_expired: bool = False) -> bool:
    """Refresh the history and return whether a job was refunded, or settled beyond appeal. Blocking.

    With `or_expired`, a job that reached its exit time without a last settlement also counts.
    """
    now = chain_time(client.rpc)
    client.history.refresh()
    states = {event.args["state"] for event in client.history.find("StateChanged", jobId=job_id)}
    if states & {State.SETTLED, State.REFUNDED}:
        return True
    if (rounds := settled_rounds(client.history, job_id)) and rounds[-1].args["last"]:
        root, _total, active_at = client.rewards.current(job_id)
        return root == rounds[-1].args["root"] and 0 < active_at <= now
    return or_expired and now >= client.history.find("JobOpened", jobId=job_id)[0].args["exitTime"]


async def wait_until_final(client: ChainClient, job_id: int) -> None:
    """Wait until a job is settled beyond appeal, refunded or expired. Its exit time bounds the wait."""
    while not await asyncio.to_thread(is_final, client, job_id, or_expired=True):  # noqa: ASYNC110  polls the chain
        await asyncio.sleep(POLL_SECONDS)


def _position(event: Event) -> tuple[int, int, int]:
    return event.block, event.tx_index, event.log_index
