"""What a host knows about its training jobs, from the chain, its stores and its folder. All methods block."""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from hydra_node.chain.bindings.events import Certified, JobOpened
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.enums import Kind
from hydra_node.compute.spec import MAX_SPEC_BYTES, TrainingSpec, parse_published
from hydra_node.datasets.lineage import Lineage
from hydra_node.errors import HydraError
from hydra_node.hosting.folder import HostFolder
from hydra_node.hosting.members import MemberBook
from hydra_node.ipfs.blockstore.offline import StoreClient
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import InvalidCidError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.jobs.kept_models import load_kept_model
from hydra_node.jobs.stopped import StopState, list_stopped_jobs
from hydra_node.storage.erasure import stored_lineage


@dataclass
class JobList:
    """The training jobs of a host.

    Attributes:
        folder: The host's folder, inside the owner's home.
        client: Reads the chain.
        book: Returns the current list of members, which names the owner.
    """

    folder: HostFolder
    client: ChainClient
    book: Callable[[], MemberBook]
    _kept: set[int] = field(default_factory=set, init=False)
    _specs: dict[bytes, TrainingSpec] = field(default_factory=dict, init=False)

    @property
    def home(self) -> Path:
        """The owner's home."""
        return self.folder.path.parent

    def all(self) -> list[JobOpened]:
        """Read the chain's new events, and return the opening of every training job."""
        self.client.history.refresh()
        return [job for job in self.client.history.find(JobOpened) if job.kind == Kind.TRAINING]

    def has_ended(self, job: JobOpened) -> bool:
        """Return whether a job's last replay and accusation are decided."""
        return bool(job_state(self.client.history, job.job_id).ended_at)

    def awaiting_follow_up(self) -> set[int]:
        """Return the numbers of the stopped jobs that a new one has yet to follow."""
        return {each.number for each in list_stopped_jobs(self.home) if each.state is StopState.WAITING}

    def is_owners(self, job: JobOpened) -> bool:
        """Return whether the host's owner has opened a job."""
        owner = self.book().owner
        return owner is not None and owner.account == job.sponsor

    def lacks_model(self, job: JobOpened) -> bool:
        """Return whether a job is the owner's, and has ended with a model that is not kept yet."""
        if job.job_id in self._kept or not self.is_owners(job) or not self.has_ended(job):
            return False
        if load_kept_model(self.home, job.job_id):
            self._kept.add(job.job_id)
            return False
        return self.client.history.latest(Certified, job_id=job.job_id) is not None

    def has_withdrawals(self) -> bool:
        """Return whether anything has ever been withdrawn from the host's collections."""
        return any(each.state.withdrawals for each in self.folder.collections.all())

    def source_of(self, job: JobOpened, spec: TrainingSpec) -> str:
        """Return the CID of the dataset behind the samples of an owner's job, or "". A member could name anybody's."""
        return spec.provenance.dataset if self.is_owners(job) else ""

    def spec_of(self, job: JobOpened, stores: list[BlockStore]) -> TrainingSpec | None:
        """Return a job's spec, or None if no store has it or it is invalid. No node then has the job's samples."""
        digest = job.terms.spec_hash
        for store in stores:
            if digest not in self._specs:
                with contextlib.suppress(HydraError):
                    document = StoreClient(store).cat(Cid.parse(job.terms.spec_cid), MAX_SPEC_BYTES)
                    self._specs[digest] = parse_published(document, digest)
        return self._specs.get(digest)


def first_lineage(stores: list[BlockStore], *datasets: str) -> Lineage | None:
    """Return the lineage of the first of some datasets, given by CID, that any of the `stores` has one for."""
    for dataset in datasets:
        with contextlib.suppress(InvalidCidError):  # a member's spec can name anything
            if lineage := next(filter(None, (stored_lineage(store, Cid.parse(dataset)) for store in stores)), None):
                return lineage
    return None
