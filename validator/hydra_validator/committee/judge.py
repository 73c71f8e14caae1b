"""The interface between the voting protocol and the code that scores a campaign or audits a training job.

`JobAgent` knows when to act, and a `Judge` knows what the job's result is. This module defines `Judge`, the values that
the two exchange, and the `Services` that the judges of all jobs share.
"""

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
from hydra_node.protocol.secrecy import guard_seals
from hydra_validator.committee.scheduler import SandboxScheduler
from hydra_validator.watch import ChainMonitor

MAX_REPORT_BYTES = 32_768
"""The contract's limit on the report in which a voter says which inputs it holds."""
LOST_INPUT_DIVISOR = 2
"""Divides the most that is paid back to the challenger of a result, if the jury lacks a file that the committee had.

The challenger may itself have withheld that file from the jury, so it does not get the cost of its appeal back in full.
"""
DELIVERY_SHARE = 1 / 2
"""The share of the voting window for which a voter must try a download before it reports the file as withheld."""


class UnsuitableJobError(HydraError):
    """This validator cannot or will not judge a job, and retrying would not help.

    When the validator declines the job, the message is published on chain.
    """


class Opinion(Enum):
    """What a validator concludes when it recomputes a result that a committee has proposed.

    Each value completes the sentence "The result ...", and is shown to the operator.
    """

    HOLDS = "holds"
    FALSE = "is false"
    WITHHELD = "rests on inputs that its backers do not serve"
    CENSORED = "omits available work that is worth more than an appeal"
    TIMED_OUT = "could not be checked in the time that it should take"
    UNKNOWN = "could not be checked"

    @property
    def warrants_appeal(self) -> bool:
        """Whether this opinion is a reason to appeal the result to a jury."""
        return self not in {Opinion.HOLDS, Opinion.UNKNOWN}


@dataclass(frozen=True, slots=True)
class VoteInputs:
    """The reports from the first phase of a vote, in which each voter says which of the job's inputs it holds.

    They decide which inputs the result is computed from, so that all voters compute the same one.

    Attributes:
        opened: The event that opened the vote's round. Only work before it is judged.
        vote_id: The ID of the vote. A round has further votes if it is appealed.
        quorum: The weight of voters that is needed for a decision.
        reports: The weight and the encoded report of each voter that could check the inputs. Reports are untrusted.
        by_jury: Whether all validators vote, and not only the job's committee.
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
    """A result that has won a vote, with what is needed to recompute it.

    Attributes:
        inputs: The reports of the vote that the result has won.
        result: The rewards and penalties as they are on chain.
        challenger: The lowercase address of whoever has appealed the round last, or "" if nobody has.
    """

    inputs: VoteInputs
    result: Result
    challenger: str = ""


@dataclass(frozen=True, slots=True)
class Services:
    """The connections and resources that a validator's work on all jobs shares.

    Attributes:
        watch: The view of the chain.
        host: The validator's peer and block store.
        report: Receives the events for the operator.
        device: Where gradients are recomputed: "auto", "cpu", or cards such as "cuda:0".
        is_retiring: Returns whether the operator is leaving the network, so that new jobs must be declined.
        scheduler: Shares memory among the sandboxes of all jobs.
        custody: Tells contributors whether this validator holds their submissions.
        appealing: Held while appealing, so that two jobs cannot both spend the rest of the budget for appeals.
        collecting: Held while collecting fees, because the escrow keeps one balance for all jobs.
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
        """Return the services for a running peer, which begins to tell contributors if it holds their submissions."""
        services = cls(ChainMonitor(client, report), host, report, device)
        services.custody.serve(host)
        guard_seals(host, client)
        return services

    def report_job(self, job_id: int, event: Event) -> None:
        """Report an event to the operator, with the job's ID in its `job` field and in front of its message."""
        self.report(structs.replace(event, message=event.message and f"job {job_id}: {event.message}", job=job_id))


def deployment_folder(services: Services, name: str) -> Path:
    """Return the validator's folder for the files of kind `name` that belong to the current chain and contracts.

    Job IDs repeat between deployments, so each deployment has a subfolder of its own. The folder may not exist yet.
    """
    client = services.watch.client
    return services.host.directory / name / f"{chain_name(client.rpc)}-{client.deployment.fingerprint}"


class Judge(ABC):
    """Computes the results of one job for a validator. There is one subclass for each kind of job.

    `JobAgent` calls the methods as the job goes on. Any method may be the first one called, may be canceled at a
    deadline, and is retried after an exception other than UnsuitableJobError. So a judge that cannot check something
    raises, and does not guess. Only `run` and `follow` overlap with other calls. Deadlines are in chain time.

    Attributes:
        retained_bytes: The disk space that the job may occupy until its data expires. `assess` sets it.
        pending_bytes: The most that the job may still store after `assess`, which sets it.
        spare_stake: The wei of stake that must stay free for the bond of an accusation. `assess` sets it.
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
        """Do the job's background work, and delete its temporary files. Returns once the job has ended and that is
        done.
        """

    @abstractmethod
    async def assess(self) -> float:
        """Decide whether this validator can judge the job, by downloading its inputs and trying them in a sandbox.

        Returns:
            The seconds of computation that the whole job is expected to take on this machine.

        Raises:
            UnsuitableJobError: The job is invalid, or the most work that it admits exceeds its voting window or this
                machine.
        """

    async def keep_inputs(self) -> None:  # noqa: B027  a judge need not override it
        """Repair the job's stored inputs whenever they are damaged, until canceled. By default, this does nothing."""

    @abstractmethod
    async def follow(self) -> None:
        """Do a committee member's work between votes, such as fetching inputs as they appear, until canceled."""

    def has_finished(self) -> bool:
        """Return whether this validator has finished its checks of the work done so far, which `follow` carries out.

        In the job's last round, a committee member waits for this before it votes, as long as the deadline allows. A
        cheat that is found after that round could no longer be punished.
        """
        return True

    async def wants_round(self) -> bool:
        """Return whether a round that opened now, while the job is still running, would have anything new to pay or
        judge.
        """
        return False

    @abstractmethod
    async def holdings(self, opened: RoundOpened, deadline: int) -> bytes:
        """Download the inputs of a round, and return this validator's report of which ones it holds.

        If the other voters end the report phase early, the call is canceled and repeated with a deadline that has
        passed.

        Args:
            opened: The event that opened the round.
            deadline: The chain time by which to return, even if downloads are unfinished.

        Returns:
            The encoded report for the chain, of 1 to `MAX_REPORT_BYTES` bytes.
        """

    @abstractmethod
    async def ballot(self, inputs: VoteInputs, contested: ProposedResult | None) -> Ballot:
        """Compute this validator's ballot in a vote, and store the document that explains the result.

        The result depends only on the inputs that the reports include. For equal inputs, every validator and every vote
        of the round yields an identical result.

        Args:
            inputs: The voters' reports of which inputs they hold.
            contested: The committee's result if this vote decides an appeal, and otherwise None.
        """

    @abstractmethod
    async def check(self, proposal: ProposedResult, deadline: int) -> Opinion:
        """Recompute a result that others have proposed, from the inputs of their vote, and say whether it is right.

        `deadline` is the chain time by which to answer.
        """


def reimburse(rewards: Mapping[str, int], before: Mapping[str, int], challenger: str, fee: int) -> dict[str, int]:
    """Return the rewards after a successful challenger has been paid back for its appeal.

    Only the accounts that gained from the appeal pay, in proportion to their gains and never more than those.

    Args:
        rewards: The wei that each account earns according to the jury.
        before: The wei that each account would have earned without the appeal.
        challenger: The account that appealed.
        fee: The most wei to move to the challenger.
    """
    gains = {account: max(0, rewards[account] - before.get(account, 0)) for account in sorted(rewards)}
    total = sum(gains.values())
    # Rounding down keeps the sum of the cuts within the fee.
    cuts = {account: min(fee, total) * gain // max(1, total) for account, gain in gains.items()}
    after = {account: rewards[account] - cut for account, cut in cuts.items()}
    if fee and total:
        after[challenger] = after.get(challenger, 0) + sum(cuts.values())
    return after
