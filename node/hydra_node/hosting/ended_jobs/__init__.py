"""What a host does about the end of a training job: keep its owner's model, and erase any withdrawn data that it held.

A running job that holds such data is ended first (`stopping`). If it is the owner's, a new job follows (`follow_up`).
A canceled job's notice lasts a voting window, which can be hours, so that its last steps can be certified. Once the
validator has done that, the rest would only delay the pay and the model, so the host gives the operator's short notice.

A job ends only when its last replay and accusation are decided. Until then its samples stay, or a trainer could escape
an audit by withdrawing an item of the step on which it has cheated.
"""

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import Callable, Container
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from hydra_node.chain.bindings.events import Certified, JobOpened
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.enums import Kind
from hydra_node.chain.tx.sender import Sender
from hydra_node.compute.spec import MAX_SPEC_BYTES, TrainingSpec, parse_published
from hydra_node.datasets.lineage import Lineage
from hydra_node.devnet.services import environment_for
from hydra_node.errors import HydraError
from hydra_node.hosting.cancellation import cancel_jobs, has_long_notice
from hydra_node.hosting.ended_jobs import stopping
from hydra_node.hosting.folder import HostFolder
from hydra_node.hosting.members import MemberBook
from hydra_node.hosting.upkeep import block_stores
from hydra_node.ipfs.blockstore.offline import StoreClient
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import InvalidCidError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.jobs import records
from hydra_node.jobs.kept_models import list_kept_models, load_kept_model, model_folder
from hydra_node.jobs.kept_texts import forget_withdrawn
from hydra_node.jobs.stopped import StopState, list_stopped_jobs, load_stopped_job
from hydra_node.p2p.tasks import in_background
from hydra_node.storage.erasure import erase_datasets, stored_lineage
from hydra_node.storage.withdrawals import first_withdrawal, withdrawn_from
from hydra_node.system import supervisor
from hydra_node.system.processes import python_command

POLL_SECONDS = 2.0
ERASING_SECONDS = 10.0
RETRY_SECONDS = 60.0
MAX_FAILURES = 6
"""How often keeping a model or opening a follow-up may fail before the job's samples are erased all the same.

That takes half an hour.
"""
_MAX_DOUBLINGS = 10
_KEEP_MODEL, _FOLLOW_UP = "keep_model", "follow_up"

_log = logging.getLogger(__name__)


@dataclass
class EndedJobs:
    """Ends the jobs and erases the datasets that hold withdrawn items, and keeps the models of the owner's ended jobs.

    Attributes:
        folder: The host's folder, inside the owner's home.
        client: Reads the chain.
        book: Returns the current list of members, which names the owner.
        operator: Sends transactions from the account that may cancel any job.
        drained: Returns the jobs of which the validator has no more steps to certify.
    """

    folder: HostFolder
    client: ChainClient
    book: Callable[[], MemberBook]
    operator: Sender
    drained: Callable[[], Container[int]]
    _kept: set[int] = field(default_factory=set, init=False)
    _failures: Counter[tuple[str, int]] = field(default_factory=Counter, init=False)
    _retry_at: dict[tuple[str, int], float] = field(default_factory=dict, init=False)
    _specs: dict[bytes, TrainingSpec] = field(default_factory=dict, init=False)

    @property
    def _home(self) -> Path:
        return self.folder.path.parent

    async def run(self) -> None:
        """Do all of that until canceled. A failure is logged, and the work is tried again."""
        steps = {
            "stopping jobs with withdrawn items": self.stop,
            "ending canceled jobs": self.cut_idle_notices,
            "erasing withdrawn items from datasets": self.erase,
        }
        async with in_background(self._use_checkpoints()):
            while True:
                await asyncio.sleep(ERASING_SECONDS)
                for purpose, step in steps.items():
                    try:
                        await asyncio.to_thread(step)
                    except (HydraError, OSError) as error:
                        _log.warning("%s is delayed: %s", purpose, error)

    async def _use_checkpoints(self) -> None:
        """Open follow-ups and keep models, one at a time, since each takes the memory of a model."""
        while True:
            await asyncio.sleep(POLL_SECONDS)
            try:
                if task := await asyncio.to_thread(self._next_task):
                    program, number = task
                    await (self._open_follow_up(number) if program == _FOLLOW_UP else self._keep(number))
            except (HydraError, OSError) as error:
                _log.warning("keeping the owner's models and opening follow-ups is delayed: %s", error)
                await asyncio.sleep(RETRY_SECONDS)

    def _next_task(self) -> tuple[str, int] | None:
        """Return the program to run next, and its job. Follow-ups come first, because the trainers wait for them."""
        jobs = self._training_jobs()
        ended = {job.job_id for job in jobs if job_state(self.client.history, job.job_id).ended_at}
        tasks = [(_FOLLOW_UP, number) for number in sorted(self._awaiting_follow_up() & ended)]
        tasks += [(_KEEP_MODEL, job.job_id) for job in jobs if self._lacks_model(job)]
        return next((each for each in tasks if time.monotonic() >= self._retry_at.get(each, 0)), None)

    async def _keep(self, number: int) -> None:
        child = await self._run(_KEEP_MODEL, number, f"the export of job {number}", {"OMP_NUM_THREADS": "1"})
        if load_kept_model(self._home, number) is None:
            self._postpone((_KEEP_MODEL, number), child.failure("the model was kept"))

    async def _open_follow_up(self, number: int) -> None:
        child = await self._run(_FOLLOW_UP, number, f"the planning after job {number}", {})
        stopped = load_stopped_job(self._home, number)
        if stopped and stopped.state is StopState.WAITING:
            error = child.failure("a new job was opened")
            self._postpone((_FOLLOW_UP, number), error)
            if self._failures[_FOLLOW_UP, number] >= MAX_FAILURES:
                replace(stopped, state=StopState.FAILED, failure=stopped.failure or error.what).save(self._home)

    async def _run(self, program: str, number: int, name: str, variables: dict[str, str]) -> supervisor.Child:
        """Run a module of this package for the job `number` as the host's owner, and return the ended process."""
        command = python_command("-m", f"{__name__}.{program}", str(number))
        environment = environment_for(self._home) | variables
        log_file = self.folder.run_folder / "models.log"
        child = supervisor.start(name, command, log_file, environment=environment, outlives=False)
        try:
            while child.process.poll() is None:  # noqa: ASYNC110  a thread that waited could not be canceled
                await asyncio.sleep(POLL_SECONDS)
        finally:
            await asyncio.to_thread(child.stop)
        return child

    def _postpone(self, task: tuple[str, int], error: HydraError) -> None:
        _log.warning("%s", error)
        self._retry_at[task] = time.monotonic() + RETRY_SECONDS * 2 ** min(self._failures[task], _MAX_DOUBLINGS)
        self._failures[task] += 1

    def _awaiting_follow_up(self) -> set[int]:
        return {each.number for each in list_stopped_jobs(self._home) if each.state is StopState.WAITING}

    def _training_jobs(self) -> list[JobOpened]:
        self.client.history.refresh()
        return [job for job in self.client.history.find(JobOpened) if job.kind == Kind.TRAINING]

    def _is_owners(self, job: JobOpened) -> bool:
        owner = self.book().owner
        return owner is not None and owner.account == job.sponsor

    def _lacks_model(self, job: JobOpened) -> bool:
        """Return whether a job is the owner's, and has ended with a model that is not kept yet."""
        history, number = self.client.history, job.job_id
        if number in self._kept or not self._is_owners(job) or not job_state(history, number).ended_at:
            return False
        if load_kept_model(self._home, number):
            self._kept.add(number)
            return False
        return history.latest(Certified, job_id=number) is not None

    def _has_withdrawals(self) -> bool:
        return any(each.state.withdrawals for each in self.folder.collections.all())

    def stop(self) -> None:
        """Cancel the jobs that have trained on a withdrawn item for as long as they may. Blocking."""
        if not self._has_withdrawals():
            return
        jobs, history, now = self._training_jobs(), self.client.history, time.time()
        stores = block_stores(self.folder)
        for job in jobs:
            spec = self._spec_of(job, stores) if stopping.can_train(history, job.job_id) else None
            if spec and stopping.is_due(self._first_withdrawal(job, spec, stores), now):
                stopping.record_stop(self._home, history, job.job_id, now, is_owners=self._is_owners(job))
                cancel_jobs(self.client, self.operator, [job.job_id])
        stopping.clear_up(self._home, history)

    def cut_idle_notices(self) -> None:
        """Give the operator's short notice to the canceled jobs that have no more steps to certify. Blocking."""
        history = self.client.history
        drained = [job.job_id for job in self._training_jobs() if job.job_id in self.drained()]
        if idle := [number for number in drained if has_long_notice(job_state(history, number), history.now)]:
            cancel_jobs(self.client, self.operator, idle)

    def _first_withdrawal(self, job: JobOpened, spec: TrainingSpec, stores: list[BlockStore]) -> int | None:
        """Return the Unix time at which the first of a job's items was withdrawn, or None if none was."""
        # The samples of an earlier release have no lineage of their own.
        for dataset in (spec.dataset, spec.provenance.dataset if self._is_owners(job) else ""):
            with contextlib.suppress(InvalidCidError):  # a member's spec can name anything
                if lineage := _first_lineage(stores, Cid.parse(dataset)):
                    return first_withdrawal(self.folder.collections, lineage)
        return None

    def erase(self) -> None:
        """Erase withdrawn items from kept n-grams, and from the samples and datasets that no job needs. Blocking."""
        if not self._has_withdrawals():
            return
        find_withdrawn = partial(withdrawn_from, self.folder.collections)
        for each in list_kept_models(self._home):
            forget_withdrawn(model_folder(self._home, each.number), find_withdrawn)
        waiting = self._awaiting_follow_up()
        stores = block_stores(self.folder)
        needed: set[str] = set()
        samples: dict[str, Lineage] = {}
        for job in self._training_jobs():
            spec = self._spec_of(job, stores)
            if spec is None:
                continue
            is_running = not job_state(self.client.history, job.job_id).ended_at
            source = spec.provenance.dataset if self._is_owners(job) else ""  # a member could name anybody's
            awaits_export = self._lacks_model(job) and self._failures[_KEEP_MODEL, job.job_id] < MAX_FAILURES
            if is_running or awaits_export or job.job_id in waiting:
                needed |= {spec.dataset, source}
            elif source and (lineage := _first_lineage(stores, Cid.parse(source))) and find_withdrawn(lineage):
                samples[spec.dataset] = lineage  # those of an earlier release have no lineage of their own
                if kept := load_kept_model(self._home, job.job_id):
                    records.forget_examples(self._home, kept.checkpoint)
        for store in stores:
            try:
                erase_datasets(store, find_withdrawn, needed=needed, samples=samples)
            except (HydraError, OSError) as error:  # a damaged store must not hold up the others
                _log.warning("erasing withdrawn items from %s is delayed: %s", store.directory, error)

    def _spec_of(self, job: JobOpened, stores: list[BlockStore]) -> TrainingSpec | None:
        """Return a job's spec, or None if no store has it or it is invalid. No node then has the job's samples."""
        digest = job.terms.spec_hash
        for store in stores:
            if digest not in self._specs:
                with contextlib.suppress(HydraError):
                    document = StoreClient(store).cat(Cid.parse(job.terms.spec_cid), MAX_SPEC_BYTES)
                    self._specs[digest] = parse_published(document, digest)
        return self._specs.get(digest)


def _first_lineage(stores: list[BlockStore], dataset: Cid) -> Lineage | None:
    return next(filter(None, (stored_lineage(store, dataset) for store in stores)), None)
