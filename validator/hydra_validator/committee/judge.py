"""The interface between the committee protocol and the code that scores a campaign or audits a training job."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from pathlib import Path
from typing import Self

from msgspec import structs

from hydra_node.chain.bindings.events import JobEnded, RoundOpened
from hydra_node.chain.bindings.structs import Ballot, Job, Result
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.deployment import chain_name
from hydra_node.errors import HydraError
from hydra_node.events import Event, Listener
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.custody import Custody
from hydra_validator.committee.scheduler import SandboxScheduler
from hydra_validator.watch import ChainMonitor

MAX_REPORT_BYTES = 32_768  # the contract's limit on a voter's report
LOST_INPUT_DIVISOR = 2
"""Reduces a challenger's reimbursement if the jury lacks an input, since the challenger itself may have caused that."""
DELIVERY_SHARE = 1 / 2
"""The part of a window for which a voter must have tried, before it calls a download that is still running withheld."""


class UnsuitableJobError(HydraError):
    """This validator cannot judge the job, and retrying would not help. The message is published on chain."""


class Opinion(Enum):
    """An independent opinion of a proposed result."""

    HOLDS = "holds"
    FALSE = "is false"
    WITHHELD = "rests on inputs that its backers do not serve"
    CENSORED = "omits available work that is worth more than an appeal"
    TIMED_OUT = "could not be checked in the time that it should take"
    UNKNOWN = "could not be checked"

    @property
    def warrants_appeal(self) -> bool:
        return self not in {Opinion.HOLDS, Opinion.UNKNOWN}


@dataclass(frozen=True, slots=True)
class VoteInputs:
    """The availability reports of a vote, which determine the inputs of its result.

    Attributes:
        opened: The `RoundOpened` event. Only earlier events count.
        reports: The weight and untrusted holdings of each voter that could check.
        by_jury: Whether all validators vote, and not only the committee.
    """

    opened: RoundOpened
    vote_id: int
    quorum: int
    reports: tuple[tuple[int, bytes], ...]
    by_jury: bool = False

    def has_quorum(self, says: Callable[[bytes], bool]) -> bool:
        """Return whether the voters whose reports satisfy the predicate `says` together have a quorum's weight."""
        return sum(weight for weight, report in self.reports if says(report)) >= self.quorum


@dataclass(frozen=True, slots=True)
class ProposedResult:
    """A winning result, its inputs, and the lowercase address of its challenger, if any."""

    inputs: VoteInputs
    result: Result
    challenger: str = ""


@dataclass(frozen=True, slots=True)
class Services:
    """What the judges of one validator share.

    Attributes:
        device: Where audits run.
        is_retiring: Tells whether the operator is leaving the network, so that new jobs must be declined.
    """

    watch: ChainMonitor
    host: Host
    report: Listener
    device: str = "cpu"
    is_retiring: Callable[[], bool] = lambda: False
    scheduler: SandboxScheduler = field(default_factory=SandboxScheduler)
    custody: Custody = field(default_factory=Custody)
    appealing: asyncio.Lock = field(default_factory=asyncio.Lock)
    collecting: asyncio.Lock = field(default_factory=asyncio.Lock)

    @classmethod
    def create(cls, host: Host, client: ChainClient, report: Listener, device: str = "cpu") -> Self:
        services = cls(ChainMonitor(client, report), host, report, device)
        services.custody.serve(host)
        return services

    def report_job(self, job_id: int, event: Event) -> None:
        """Tell the operator about a job."""
        self.report(structs.replace(event, message=event.message and f"job {job_id}: {event.message}", job=job_id))


def deployment_folder(services: Services, name: str) -> Path:
    """Return the folder `name` of the validator's data directory, with a subfolder for the current deployment."""
    client = services.watch.client
    return services.host.directory / name / f"{chain_name(client.rpc)}-{client.deployment.fingerprint}"


class Judge(ABC):
    """Computes the results of one job.

    Any method may be the first one called, may be canceled at a deadline, and is retried after an exception other than
    UnsuitableJobError. So a judge that cannot check raises. Only `run` and `follow` overlap with other calls.
    Deadlines are in chain time.

    Attributes:
        retained_bytes: The disk space that the job may occupy until its data expires. Set by `assess`.
        pending_bytes: The most that the job may store after `assess`, which sets it.
        spare_stake: The wei that must stay unallocated, for the bond of an accusation. Set by `assess`.
    """

    def __init__(self, services: Services, job_id: int) -> None:
        self.services = services
        self.job_id = job_id
        self._watch = services.watch
        self._client = services.watch.client
        self._history = self._client.history
        self._find = partial(services.watch.find, job_id=job_id)
        self.retained_bytes = self.pending_bytes = self.spare_stake = 0

    @property
    def job(self) -> Job:
        """The job's current state on chain."""
        return job_state(self._history, self.job_id)

    def has_ended(self) -> bool:
        """Return whether the job has ended in a block that no reorg can remove."""
        # A reorg can undo an end that is not final, and nothing would restart the work on the job.
        return bool(self._find(JobEnded, final=True))

    @abstractmethod
    async def run(self) -> None:
        """Own background transfers and delete expired evidence. Returns once the job has ended and is pruned."""

    @abstractmethod
    async def assess(self) -> float:
        """Fetch, pin and try the job's inputs, and return the total seconds of computation to expect.

        Raises:
            UnsuitableJobError: The job is invalid, or the most work that it admits exceeds its window or this machine.
        """

    @abstractmethod
    async def follow(self) -> None:
        """Do a committee member's work between votes, such as fetching inputs as they appear, until canceled."""

    def has_finished(self) -> bool:
        """Return whether `follow` has nothing left to do. A member waits for that in a closing round."""
        return True

    async def wants_round(self) -> bool:
        """Return whether an interim round would settle anything new. Polled while no round is open."""
        return False

    @abstractmethod
    async def holdings(self, opened: RoundOpened, deadline: int) -> bytes:
        """Fetch and pin a round's inputs, and encode which are held, in 1 to MAX_REPORT_BYTES, by `deadline`.

        If the phase is cut short, the call is canceled and repeated with a deadline that has passed.
        """

    @abstractmethod
    async def ballot(self, inputs: VoteInputs, contested: ProposedResult | None) -> Ballot:
        """Fetch the included inputs, compute the result from them alone, and store its evidence document.

        For equal included inputs, every validator and every vote of the round yields an identical result.
        """

    @abstractmethod
    async def check(self, proposal: ProposedResult, deadline: int) -> Opinion:
        """Recompute a result from its own inputs, by `deadline`."""


def reimburse(rewards: Mapping[str, int], before: Mapping[str, int], challenger: str, fee: int) -> dict[str, int]:
    """Move up to `fee` wei to the challenger, from the rewards that its appeal raised above `before`."""
    gains = {account: max(0, rewards[account] - before.get(account, 0)) for account in sorted(rewards)}
    total = sum(gains.values())
    # Rounding down keeps the sum of the cuts within the fee.
    cuts = {account: min(fee, total) * gain // max(1, total) for account, gain in gains.items()}
    after = {account: rewards[account] - cut for account, cut in cuts.items()}
    if fee and total:
        after[challenger] = after.get(challenger, 0) + sum(cuts.values())
    return after
