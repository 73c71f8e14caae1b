"""What a validator needs to compute for one job: its inputs, its journal, and a sandbox with its model."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TypeVar

import msgspec

from hydra_node.chain.bindings.events import Accused
from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.deployment import chain_name
from hydra_node.compute.spec import TrainingSpec
from hydra_node.ipfs.errors import InvalidCidError, MalformedNodeError, TooLargeError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.protocol.jobs import accusations
from hydra_node.protocol.jobs.accusations import Judgment
from hydra_node.protocol.jobs.head import Certification, Head
from hydra_node.protocol.jobs.job import pin, swarm_id
from hydra_node.protocol.jobs.journal import Journal
from hydra_node.protocol.jobs.journal_sync import PeerJournals, UnavailableError, protocol_of
from hydra_node.protocol.jobs.segments import InvalidEvidenceError, SignedStep, fetch_segment, segment_limit
from hydra_node.system.sandbox.process import CouldNotCheckError, Sandbox
from hydra_validator.audit import sandboxed, suitability
from hydra_validator.committee.judge import Services
from hydra_validator.committee.retention import input_tag
from hydra_validator.committee.workers import StoreAccess

TRANSFER_THREADS = 256  # each only waits, so unavailable files must not make the others queue
BLOCK_OVERHEAD = 1 << 20

T = TypeVar("T")


class Workbench:
    """One job's resources on one validator. The program and the model are loaded when they are first needed.

    Attributes:
        tag: The prefix of the pins that are deleted when the job ends.
        protocol: The name under which the job's journals are served.
        setting: The first argument of the functions in `sandboxed`.
    """

    def __init__(self, services: Services, job_id: int, spec: TrainingSpec, terms: TrainingTerms, window: int) -> None:
        client = services.watch.client
        self.services = services
        self.job_id = job_id
        self.spec = spec
        self.terms = terms
        self.report = partial(services.report_job, job_id)
        self.tag = f"audit/{job_id}"
        self.protocol = protocol_of(swarm_id(client, job_id, 0))
        self.journal = journal_of(services, job_id)
        self.sources = PeerJournals(services.host, self.protocol, spec)
        self.setting = sandboxed.Setting(
            job_id=job_id,
            spec=spec,
            terms=msgspec.json.encode(terms),
            store=StoreAccess.of(services.host),
            device=services.device,
            journal=str(self.journal.folder.absolute()),
            tag=self.tag,
        )
        self._limits = services.workers.limits(window)  # which suffices for a step
        self._sandbox = Sandbox()
        self._follower_sandbox = Sandbox()
        self._has_inputs = False
        self._judgments: dict[tuple[int, str], Judgment] = {}
        self._judging = asyncio.Lock()
        # Not the default executor: these threads wait for the embedded storage node, which runs on that one.
        self._transfers = ThreadPoolExecutor(TRANSFER_THREADS, "evidence")

    async def compute(self, subject: str, call: partial[T]) -> T:
        """Call a function of `sandboxed` in the sandbox that has the model. See `Workers.run`."""
        return await self._run(subject, call, self._sandbox)

    async def follow(self, subject: str, call: partial[T]) -> T:
        """Like `compute`, in the sandbox that has the follower."""
        return await self._run(subject, call, self._follower_sandbox)

    @property
    def is_judging(self) -> bool:
        """Whether the evidence of an accusation has arrived, and awaits its replay."""
        return self._judging.locked()

    async def _run(self, subject: str, call: partial[T], sandbox: Sandbox) -> T:
        if not self._has_inputs:
            await self.transfer(lambda: suitability.fetch_inputs(self.services, self.job_id, self.spec))
            self._has_inputs = True
        return await self.services.workers.run(f"{subject} of job {self.job_id}", call, self._limits, sandbox)

    def close(self) -> None:
        """Give up the sandboxes and the model."""
        self._follower_sandbox.close()
        self._sandbox.close()

    async def transfer(self, work: Callable[[], T]) -> T:
        """Run a call that waits for the block store or for peers."""
        return await asyncio.get_running_loop().run_in_executor(self._transfers, work)

    async def download_state(self, head: Head, is_wanted: Callable[[], bool] = lambda: True) -> bool:
        """Ask peers for the state at `head` for as long as it `is_wanted`. Return whether the journal now has it."""

        async def save(peer: str, copy: Journal) -> bool:
            call = partial(sandboxed.import_state, self.setting, str(copy.folder.absolute()), head.step, head.state)
            try:
                return await self.follow(f"{peer}'s state", call)
            except CouldNotCheckError as error:
                raise UnavailableError(error.what) from error

        return bool(await self.sources.download_journal(head.step, self.journal, save, is_wanted))

    async def segment(self, certification: Certification) -> list[SignedStep] | None:
        """Fetch and keep a certified segment; None if its file is invalid. Raises StorageError if it is unavailable."""

        def fetch() -> list[SignedStep] | None:
            try:
                self._keep(certification.certificate.segment_cid, segment_limit(certification), input_tag(self.job_id))
                return fetch_segment(self.services.host.ipfs, certification)
            except InvalidEvidenceError:
                return None

        return await self.transfer(fetch)

    async def judgment(self, accused: Accused) -> Judgment:
        """Fetch, keep and replay an accusation. Raises StorageError or CouldNotCheckError."""
        key = accused.number, accused.cid
        if key not in self._judgments:
            try:
                await self.transfer(lambda: self._keep(accused.cid, accusations.evidence_limit(self.spec), self.tag))
            except InvalidEvidenceError:
                self._judgments[key] = Judgment()
        # One at a time, so that a flood takes at most every other turn in the sandbox.
        async with self._judging:
            if key not in self._judgments:
                case = await self.transfer(lambda: accusations.Case.of(self.services.watch.client, accused))
                call = partial(sandboxed.judge, self.setting, case)
                self._judgments[key] = await self.compute(f"accusation {accused.number}", call)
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
