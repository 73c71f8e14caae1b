"""What a validator needs to compute for one job: its inputs, its journal, and a sandbox with its model."""

import asyncio
import contextlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TypeVar

import msgspec

from hydra_node.chain.bindings.events import Accepted, Accused, DrawRequested
from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.deployment import chain_name
from hydra_node.compute.spec import TrainingSpec
from hydra_node.ipfs.errors import INVALID_CONTENT, BlockNotFoundError, StorageError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.exchange.blocks import FETCH_SECONDS
from hydra_node.protocol.jobs import accusations
from hydra_node.protocol.jobs.accusations import Judgment
from hydra_node.protocol.jobs.head import Certification, Head
from hydra_node.protocol.jobs.job import swarm_id
from hydra_node.protocol.jobs.journal import Journal, PeerJournals, UnavailableError, protocol_of
from hydra_node.protocol.jobs.segments import InvalidEvidenceError, SignedStep, fetch_segment, segment_limit
from hydra_node.system.sandbox.process import CallLimits, CouldNotCheckError, Sandbox
from hydra_validator.audit import sandboxed, suitability
from hydra_validator.committee.files import read_chunks
from hydra_validator.committee.judge import Services
from hydra_validator.committee.resources import free_disk
from hydra_validator.committee.retention import input_tag, keep_as
from hydra_validator.committee.workers import PriorityLock, StoreAccess

TRANSFER_THREADS = 256  # each only waits, so unavailable files must not make the others queue
REPLAY_SHARE = 1 / 2  # of a window; a job is accepted only if several replays fit into one
SPARE_STATES = 3  # for which accusations leave room on the disk: the download, the state at the head and the model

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
        self.window = window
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
        self._delivered: set[tuple[int, str]] = set()
        self._judging = PriorityLock()
        # Not the default executor: these threads wait for the embedded storage node, which runs on that one.
        self._transfers = ThreadPoolExecutor(TRANSFER_THREADS, "evidence")

    async def compute(self, subject: str, call: partial[T], limits: CallLimits | None = None) -> T:
        """Call a function of `sandboxed` in the sandbox that has the model. See `Workers.run`."""
        return await self._run(subject, call, self._sandbox, limits or self._limits)

    async def follow(self, subject: str, call: partial[T]) -> T:
        """Like `compute`, in the sandbox that has the follower."""
        return await self._run(subject, call, self._follower_sandbox, self._limits)

    @property
    def is_judging(self) -> bool:
        """Whether the evidence of an accusation has arrived, and awaits its replay."""
        return self._judging.locked()

    async def _run(self, subject: str, call: partial[T], sandbox: Sandbox, limits: CallLimits) -> T:
        if not self._has_inputs:
            await self.transfer(lambda: suitability.fetch_inputs(self.services, self.job_id, self.spec))
            self._has_inputs = True
        return await self.services.workers.run(f"{subject} of job {self.job_id}", call, limits, sandbox)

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
        try:
            await self.keep_segment(certification)
            return await self.transfer(lambda: fetch_segment(self.services.host.ipfs, certification))
        except (*INVALID_CONTENT, InvalidEvidenceError):
            return None

    async def keep_segment(self, certification: Certification) -> None:
        """Fetch and keep a certified segment's file, without decoding it. Raises StorageError."""
        tag = f"{input_tag(self.job_id)}/segment-{certification.first_step}"
        await self._keep(certification.certificate.segment_cid, segment_limit(certification), tag)

    async def fetch_evidence(self, accused: Accused) -> None:
        """Fetch and keep an accusation's file, or find that it is invalid. Raises StorageError."""
        key = accused.number, accused.cid
        if key in self._delivered:
            return
        limit = accusations.evidence_limit(self.spec)
        try:
            await self._keep(accused.cid, limit, accusation_tag(accused), spare_bytes=SPARE_STATES * limit)
        except INVALID_CONTENT:
            self._judgments[key] = Judgment()
        self._delivered.add(key)

    def has_judged(self, accused: Accused) -> bool:
        """Return whether `judgment` would return at once."""
        return (accused.number, accused.cid) in self._judgments

    async def judgment(self, accused: Accused) -> Judgment:
        """Fetch, keep and replay an accusation. Raises StorageError or CouldNotCheckError."""
        key = accused.number, accused.cid
        await self.fetch_evidence(accused)
        if key in self._judgments:
            return self._judgments[key]
        # One at a time, so that a flood takes at most every other turn in the sandbox.
        async with self._judging.hold(self.rank(accused)):
            if key not in self._judgments:
                case = await self.transfer(lambda: accusations.Case.of(self.services.watch.client, accused))
                call = partial(sandboxed.judge, self.setting, case)
                limits = self.services.workers.limits(REPLAY_SHARE * self.window)
                self._judgments[key] = await self.compute(f"accusation {accused.number}", call, limits)
        return self._judgments[key]

    def rank(self, accused: Accused) -> tuple[int, ...]:
        """Return an accusation's place in the order of replays, which is the same for all validators.

        Members come first and accusers take turns, so that a flood mostly delays itself.
        """
        find = partial(self.services.watch.find, job_id=self.job_id)
        is_outsider = not find(Accepted, validator=accused.accuser, draw=len(find(DrawRequested)))
        turn = sum(each.number < accused.number for each in find(Accused, accuser=accused.accuser))
        return is_outsider, turn, accused.number

    async def _keep(self, cid: str, limit: int, tag: str, spare_bytes: int = 0) -> None:
        """Fetch a file like `read_chunks`, as long as `spare_bytes` of the disk stay free, and pin it under `tag`."""
        host = self.services.host
        root = Cid.parse(cid)
        while True:
            async with contextlib.aclosing(read_chunks(host, root, limit, FETCH_SECONDS, [])) as chunks:
                async for _ in chunks:
                    if spare_bytes and await self.transfer(lambda: free_disk(host.store)) < spare_bytes:
                        raise StorageError(f"the disk has no room for {cid}", remedy="free up space")
            # Deleting another party's file may just have removed blocks that the two share.
            with contextlib.suppress(BlockNotFoundError):
                return await self.transfer(lambda: keep_as(host, tag, root))


def accusation_tag(accused: Accused) -> str:
    """Return the tag of an accusation's file. The accuser chooses no part of it, so it can name nothing else."""
    return f"audit/{accused.job_id}/accusation-{accused.number}"


def journal_of(services: Services, job_id: int) -> Journal:
    """Return a validator's journal of a job. Blocking."""
    client = services.watch.client
    network = f"{chain_name(client.rpc)}-{client.deployment.fingerprint}"
    return Journal(services.host.directory / "audit" / network / f"job-{job_id}" / "journal")
