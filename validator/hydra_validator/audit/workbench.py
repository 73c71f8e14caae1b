"""What a validator needs to compute for one job: its inputs, its model, its journal, and threads to work in."""

import asyncio
import contextvars
import threading
from collections.abc import Callable
from concurrent.futures import CancelledError, ThreadPoolExecutor
from functools import partial
from typing import TypeVar

from hydra_node.chain.bindings.events import Accused, RoundOpened, RoundSettled
from hydra_node.chain.deployment import chain_name
from hydra_node.jobs import accusations
from hydra_node.jobs.accusations import Judgment
from hydra_node.jobs.head import Certification, Head
from hydra_node.jobs.job import Job, pin, swarm_id
from hydra_node.jobs.journal import Journal
from hydra_node.jobs.journal_sync import Sources, protocol_of
from hydra_node.jobs.segments import InvalidEvidenceError, SignedStep, fetch_segment, segment_limit
from hydra_node.storage.errors import InvalidCidError, MalformedNodeError, TooLargeError
from hydra_node.storage.ipld.cid import Cid
from hydra_node.training.config.spec import TrainingSpec
from hydra_node.training.engine.compute import FlatModel, cancellation_check
from hydra_node.training.engine.state import TrainState
from hydra_validator.audit import suitability
from hydra_validator.committee.judge import Services
from hydra_validator.committee.retention import input_tag

TRANSFER_THREADS = 256  # each only waits, so unavailable files must not make the others queue
BLOCK_OVERHEAD = 1 << 20

T = TypeVar("T")


class Workbench:
    """One job's resources on one validator. The program and the model are loaded when they are first needed.

    Attributes:
        tag: The prefix of the pins that are deleted when the job ends.
        protocol: The name under which the job's journals are served.
    """

    def __init__(self, services: Services, job_id: int, spec: TrainingSpec) -> None:
        client = services.watch.client
        self.services = services
        self.job_id = job_id
        self.spec = spec
        self.tag = f"audit/{job_id}"
        self.protocol = protocol_of(swarm_id(client, job_id, 0))
        self.journal = journal_of(services, job_id)
        self.sources = Sources(services.host, self.protocol, spec)
        self._loaded: tuple[Job, FlatModel] | None = None
        self._judgments: dict[tuple[int, str], Judgment] = {}
        self._judging = asyncio.Lock()
        self._computing = ThreadPoolExecutor(1, "audit")
        # Not the default executor: these threads wait for the embedded storage node, which runs on that one.
        self._transfers = ThreadPoolExecutor(TRANSFER_THREADS, "evidence")

    def adopt(self, job: Job, model: FlatModel) -> None:
        """Use a model that is already built."""
        self._loaded = job, model

    async def compute(self, work: Callable[[Job, FlatModel], T]) -> T:
        """Run `work` in the only thread that uses the model. Canceling the call stops it at its next micro-batch."""
        canceled = threading.Event()

        def stop_if_canceled() -> None:
            if canceled.is_set():
                raise CancelledError

        def run() -> T:
            if self._loaded is None:
                self._loaded = suitability.load_model(self.services, self.job_id)
            cancellation_check.set(stop_if_canceled)
            return work(*self._loaded)

        try:
            return await asyncio.get_running_loop().run_in_executor(self._computing, contextvars.Context().run, run)
        finally:
            canceled.set()

    async def transfer(self, work: Callable[[], T]) -> T:
        """Run a call that waits for the block store or for peers."""
        return await asyncio.get_running_loop().run_in_executor(self._transfers, work)

    async def state_at(self, head: Head, is_wanted: Callable[[], bool] = lambda: True) -> TrainState | None:
        """Return the state at `head` from the journal, or else from peers for as long as it `is_wanted`."""
        state = await self.compute(lambda job, _: self.journal.rebuild(job.program, head.step, head.state))
        if state is not None:
            return state
        program = await self.compute(lambda job, _: job.program)
        return await self.sources.download_state(program, head.step, head.state, self.journal, is_wanted=is_wanted)

    async def segment(self, certification: Certification) -> list[SignedStep] | None:
        """Fetch and keep a certified segment; None if its file is invalid. Raises StorageError if it is unavailable."""

        def fetch() -> list[SignedStep] | None:
            try:
                self._keep(certification.certificate.segment_cid, segment_limit(certification), input_tag(self.job_id))
                return fetch_segment(self.services.host.ipfs, certification)
            except InvalidEvidenceError:
                return None

        return await self.transfer(fetch)

    def open_accusations(self, before: RoundOpened | None = None) -> list[Accused]:
        """Return the accusations that no final round has covered: now, or when the round `before` opened."""
        find = partial(self.services.watch.find, job_id=self.job_id)
        settled = [event.round for event in find(RoundSettled) if before is None or event.round < before.round]
        accused = find(Accused)
        if settled:
            (covering,) = find(RoundOpened, round=settled[-1])
            accused = [event for event in accused if event.position() > covering.position()]
        return [event for event in accused if before is None or event.position() < before.position()]

    async def judgment(self, accused: Accused) -> Judgment:
        """Fetch, keep and replay an accusation. Raises StorageError if its file is unavailable."""
        key = accused.number, accused.cid
        client, ipfs = self.services.watch.client, self.services.host.ipfs
        if key not in self._judgments:
            try:
                await self.transfer(lambda: self._keep(accused.cid, accusations.evidence_limit(self.spec), self.tag))
            except InvalidEvidenceError:
                self._judgments[key] = Judgment()
        # One at a time, so that a flood takes at most every other turn in the computing thread.
        async with self._judging:
            if key not in self._judgments:
                self._judgments[key] = await self.compute(
                    lambda job, model: accusations.judge(client, ipfs, job, model, accused)
                )
        return self._judgments[key]

    def _keep(self, cid: str, limit: int, tag: str) -> None:
        try:
            pin(self.services.host.ipfs, Cid.parse(cid), 2 * limit + BLOCK_OVERHEAD, tag, cid)
        except (InvalidCidError, MalformedNodeError, TooLargeError) as error:
            raise InvalidEvidenceError(f"invalid file {cid!r}: {error.what}") from error


def journal_of(services: Services, job_id: int) -> Journal:
    """Return a validator's journal of a job. Blocking."""
    client = services.watch.client
    network = f"{chain_name(client.rpc)}-{client.deployment.fingerprint}"
    return Journal(services.host.directory / "audit" / network / f"job-{job_id}" / "journal")
