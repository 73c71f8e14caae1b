"""What a host does once a training job has ended: keep its owner's model, and erase any withdrawn data that it held.

A job ends only when its last replay and accusation are decided. Until then its samples stay, or a trainer could escape
an audit by withdrawing an item of the step on which it has cheated.
"""

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

import msgspec

from hydra_node.chain.bindings.events import Certified, JobOpened
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.enums import Kind
from hydra_node.compute.spec import MAX_SPEC_BYTES, TrainingSpec, parse_published
from hydra_node.datasets.lineage import Lineage
from hydra_node.devnet.services import environment_for
from hydra_node.errors import HydraError
from hydra_node.hosting.folder import HostFolder
from hydra_node.hosting.members import MemberBook
from hydra_node.hosting.upkeep import block_stores
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.store_client import StoreClient
from hydra_node.p2p.tasks import in_background
from hydra_node.roles.participant.stored_datasets import erase_datasets, stored_lineage
from hydra_node.roles.participant.withdrawals import withdrawn_from
from hydra_node.roles.sponsor.jobs import records
from hydra_node.roles.sponsor.jobs.kept_models import load_kept_model
from hydra_node.system import supervisor
from hydra_node.system.processes import python_command

POLL_SECONDS = 2.0
ERASING_SECONDS = 10.0
RETRY_SECONDS = 60.0
MAX_FAILURES = 6
"""How often keeping a model may fail before its job's samples are erased all the same. That takes half an hour."""
_MAX_DOUBLINGS = 10

_log = logging.getLogger(__name__)


@dataclass
class EndedJobs:
    """Keeps the models of the ended jobs of a host's owner, and erases the datasets that hold withdrawn items.

    Attributes:
        folder: The host's folder, inside the owner's home.
        client: Reads the chain.
        book: Returns the current list of members, which names the owner.
    """

    folder: HostFolder
    client: ChainClient
    book: Callable[[], MemberBook]
    _kept: set[int] = field(default_factory=set, init=False)
    _failures: Counter[int] = field(default_factory=Counter, init=False)
    _retry_at: dict[int, float] = field(default_factory=dict, init=False)
    _specs: dict[bytes, TrainingSpec] = field(default_factory=dict, init=False)

    async def run(self) -> None:
        """Do both until canceled. A failure is logged, and the work is tried again."""
        async with in_background(self._keep_models()):
            while True:
                await asyncio.sleep(ERASING_SECONDS)
                try:
                    await asyncio.to_thread(self.erase)
                except (HydraError, OSError) as error:
                    _log.warning("erasing withdrawn items from datasets is delayed: %s", error)

    async def _keep_models(self) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            try:
                for job in await asyncio.to_thread(lambda: list(filter(self._lacks_model, self._training_jobs()))):
                    if time.monotonic() >= self._retry_at.get(job.job_id, 0):
                        await self._keep(job.job_id)
            except (HydraError, OSError) as error:
                _log.warning("keeping the owner's models is delayed: %s", error)
                await asyncio.sleep(RETRY_SECONDS)

    async def _keep(self, number: int) -> None:
        command = python_command("-m", "hydra_node.hosting.ended_jobs.keep_model", str(number))
        environment = environment_for(self.folder.path.parent) | {"OMP_NUM_THREADS": "1"}
        log_file = self.folder.run_folder / "models.log"
        child = supervisor.start(
            f"the export of job {number}", command, log_file, environment=environment, outlives=False
        )
        try:
            while child.process.poll() is None:  # noqa: ASYNC110  a thread that waited could not be canceled
                await asyncio.sleep(POLL_SECONDS)
        finally:
            await asyncio.to_thread(child.stop)
        if load_kept_model(self.folder.path.parent, number) is None:
            _log.warning("%s", child.failure("the model was kept"))
            self._retry_at[number] = time.monotonic() + RETRY_SECONDS * 2 ** min(self._failures[number], _MAX_DOUBLINGS)
            self._failures[number] += 1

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
        if load_kept_model(self.folder.path.parent, number):
            self._kept.add(number)
            return False
        return history.latest(Certified, job_id=number) is not None

    def erase(self) -> None:
        """Erase the samples and the stored datasets with withdrawn items, unless a job still needs them. Blocking."""
        collections = self.folder.collections
        if not any(upload.withdrawn for each in collections.all() for upload in each.uploads()):
            return
        find_withdrawn = partial(withdrawn_from, collections)
        stores = block_stores(self.folder)
        needed: set[str] = set()
        samples: dict[str, Lineage] = {}
        for job in self._training_jobs():
            spec = self._spec_of(job, stores)
            if spec is None:
                continue
            is_running = not job_state(self.client.history, job.job_id).ended_at
            source = spec.provenance.dataset if self._is_owners(job) else ""  # a member could name anybody's
            if is_running or (self._lacks_model(job) and self._failures[job.job_id] < MAX_FAILURES):
                needed |= {spec.dataset, source}
            elif source and (lineage := _first_lineage(stores, Cid.parse(source))) and find_withdrawn(lineage):
                samples[spec.dataset] = lineage  # those of an earlier release have no lineage of their own
                self._forget_examples(job.job_id)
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

    def _forget_examples(self, number: int) -> None:
        """Delete the held-out texts that the owner's report on a job quotes."""
        home = self.folder.path.parent
        kept = load_kept_model(home, number)
        if kept and (assessment := records.load_assessment(home, kept.checkpoint)) and assessment.examples:
            records.save_assessment(home, kept.checkpoint, msgspec.structs.replace(assessment, examples=[]))


def _first_lineage(stores: list[BlockStore], dataset: Cid) -> Lineage | None:
    return next(filter(None, (stored_lineage(store, dataset) for store in stores)), None)
