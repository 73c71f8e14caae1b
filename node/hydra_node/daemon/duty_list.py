"""List a node's `duties`, from the chain's events and from the marks of those that are done."""

import os
from collections import Counter
from dataclasses import dataclass, field
from enum import StrEnum, auto
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from hydra_node.chain.bindings.events import Committed, JobOpened, TrainerJoined, TrainerLeft
from hydra_node.chain.contracts import lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.deployment import chain_name
from hydra_node.chain.events.index import Fold
from hydra_node.system.filesystem import private_directory


class DutyRole(StrEnum):
    """The part that a wallet plays in a job."""

    SPONSOR = auto()
    CONTRIBUTOR = auto()
    TRAINER = auto()


class Duty(NamedTuple):
    """A job that needs background work from a wallet's node, such as claiming pay, and the wallet's role in it."""

    job: int
    role: DutyRole


@dataclass
class DutyList:
    """Lists the jobs for which an account's node still has background work to do, according to the chain's events.

    An empty file in the node's data directory marks each job whose work is finished.
    """

    _folder: Path
    _client: ChainClient
    _account: str
    _unfinished: tuple[object, list[Duty]] = field(default=(None, []), init=False)  # and the history's `changes` then

    @cached_property
    def _done(self) -> Path:
        network = f"{chain_name(self._client.rpc)}-{self._client.deployment.fingerprint}"
        # A host that restores a backup undoes finished duties, and gives the later numbers to other jobs.
        restores = "".join(f"-{each.lost_hash[-8:]}" for each in self._client.history.rollbacks[-1:])
        return self._folder / "duties" / f"{network}-{self._account}{restores}"

    def pending(self) -> list[Duty]:
        """Return the jobs that still need work from this account, with its role in each. Blocking.

        The result is as of the last refresh of the chain's events.
        """
        changes = self._client.history.changes
        seen, duties = self._unfinished
        if changes != seen:
            finished = set(os.listdir(self._done)) if self._done.exists() else set()  # noqa: PTH208  paths are slow
            duties = [duty for duty in self._all() if _marker_name(duty) not in finished]
        duties = [duty for duty in duties if not self._marker(duty).exists()]
        self._unfinished = (changes, duties)
        return duties

    def _all(self) -> list[Duty]:
        history = self._client.history
        account = self._account
        left = Counter(history.job_ids(TrainerLeft, trainer=account))
        joined = Counter(history.job_ids(TrainerJoined, trainer=account))
        paid_for = history.fold(_CAMPAIGNS, payer=account)  # a gateway pays for thousands of submissions
        jobs = {
            DutyRole.SPONSOR: history.job_ids(JobOpened, sponsor=account),
            DutyRole.CONTRIBUTOR: [*paid_for, *history.job_ids(Committed, contributor=account)],
            DutyRole.TRAINER: [job for job in joined if joined[job] > left[job] or self._has_work(job)],
        }
        return sorted({Duty(job, role) for role, found in jobs.items() for job in found})

    def finish(self, duty: Duty) -> None:
        """Record on disk that the work for a job is done, so that `pending` no longer lists it."""
        private_directory(self._done)
        self._marker(duty).touch()

    def _has_work(self, job: int) -> bool:
        return lifecycle.job_state(self._client.history, job).has_work

    def _marker(self, duty: Duty) -> Path:
        return self._done / _marker_name(duty)


_CAMPAIGNS = Fold((Committed,), frozenset[int](), lambda known, new: known | {each.job_id for each in new})


def _marker_name(duty: Duty) -> str:
    return f"{duty.role}-{duty.job}"
