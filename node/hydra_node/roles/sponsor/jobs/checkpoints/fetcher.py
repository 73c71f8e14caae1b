"""Download a running job's checkpoints from its validators, which keep recent training states and the steps since.

Only steps that validators have signed (*certified*) are taken, for which the sponsor already owes the pay. A state
counts only if it has the digest that the chain names, so a validator can withhold a checkpoint, but cannot forge one.
"""

import asyncio
import contextlib
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import cached_property

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.state import TrainState
from hydra_node.compute.inputs import open_program
from hydra_node.compute.spec import TrainingSpec, vector_format
from hydra_node.p2p.host import Host
from hydra_node.protocol.jobs.certified_head import CertifiedHead, certified_head_of
from hydra_node.protocol.jobs.estimate import checkpoint_bytes
from hydra_node.protocol.jobs.job_files import swarm_id
from hydra_node.protocol.jobs.registration import committee_peers
from hydra_node.protocol.jobs.segments import fetch_segment
from hydra_node.runner.checkpoints import KeptCheckpoints
from hydra_node.runner.journal import TIMEOUT_SECONDS, Journal, PeerJournals, checkpoint_interval, protocol_name
from hydra_node.system import filesystem

STATUS_SECONDS = 5.0  # for validators to say which states they have


def next_due(latest: int, spacing: int) -> int:
    """Return the step at which the next checkpoint is wanted, given the `latest` and the intended `spacing`."""
    # Rounded to the nearest, or a validator could use up early stopping's patience with neighboring steps.
    intervals_done = (latest + spacing // 2) // spacing
    return (intervals_done + 1) * spacing


def steps_to_try(due: int, head: int, saved: Collection[int], *, spacing: int, interval: int) -> list[int]:
    """Return the steps at which to look for the next checkpoint, the most suitable first.

    A state that validators have saved is one download. Any other also takes each step since a saved one.

    Args:
        due: The earliest step that is of use, which is at most `head`.
        head: The number of certified steps.
        saved: The steps of the states that validators claim to have saved.
        spacing: The intended steps between this machine's checkpoints.
        interval: The fewest steps between the validators' own.
    """
    cheap = sorted(step for step in saved if due <= step <= head)
    if interval > spacing:
        return list(dict.fromkeys([due, *cheap, head]))
    has_waited_too_long = head >= due + spacing
    return list(dict.fromkeys([*cheap, head])) if has_waited_too_long else cheap


@dataclass
class CheckpointFetcher:
    """Downloads checkpoints of a running job from its validators, and saves them on the sponsor's machine.

    Rebuilding a checkpoint loads the job's model outside a sandbox, so this machine must have planned the job.

    Attributes:
        client: Reads the chain.
        host: The sponsor's peer-to-peer node.
        number: The job's ID.
        spec: The job's definition.
        kept: The folder that receives the checkpoints.
    """

    client: ChainClient
    host: Host
    number: int
    spec: TrainingSpec
    kept: KeptCheckpoints
    _was_stalled: bool = False

    async def fetch_next(self, head: CertifiedHead, spacing: int, *, is_over: bool) -> bool:
        """Download and save the next checkpoint if one is due. Return False if no validator delivered it.

        Args:
            head: The job's certified head, which is the last step that validators have signed, with its digests.
            spacing: The intended steps between checkpoints.
            is_over: Whether training has ended, so that the last certified step is wanted too.
        """
        latest = max(self.kept.steps(), default=0)
        due = next_due(latest, spacing)
        wants_head = is_over and latest < head.step
        if due > head.step and not wants_head:
            return True
        saved = await self._ask_for_saved_steps()
        steps = []
        if due <= head.step and not self._was_stalled:
            steps = steps_to_try(due, head.step, saved, spacing=spacing, interval=checkpoint_interval(self.spec))
        if wants_head or self._was_stalled:
            steps.append(head.step)
        try:
            async with asyncio.timeout(None if self._was_stalled else self._transfer_seconds()):
                state = await self._download_any(head, steps, spacing)
        except TimeoutError:
            # One validator can claim a state that the others have deleted, and send it as slowly as it likes. All of
            # them can lead to the head, so from now on they compete for that.
            self._was_stalled = True
            return False
        if state is not None:
            await asyncio.to_thread(self.kept.add, state)
        return state is not None or not steps

    def _transfer_seconds(self) -> float:
        """Return how long the job's slowest link needs for a validator's state and the steps up to its next one."""
        spec = self.spec
        size = checkpoint_bytes(spec) + checkpoint_interval(spec) * vector_format(spec).width
        return TIMEOUT_SECONDS + size / spec.min_link_speed

    async def _download_any(self, head: CertifiedHead, steps: list[int], spacing: int) -> TrainState | None:
        def is_wanted() -> bool:  # later on, honest validators have deleted the files
            lifetime = 2 * max(spacing, checkpoint_interval(self.spec))
            return certified_head_of(self.client.history, self.number, final=True).step < head.step + lifetime

        for step in dict.fromkeys(steps):
            state = await self._download(head, step, is_wanted)
            if state is not None:
                return state
        return None

    @cached_property
    def _journals(self) -> PeerJournals:
        return PeerJournals(self.host, protocol_name(swarm_id(self.client, self.number, 0)), self.spec)

    @cached_property
    def _program(self) -> Program:
        return open_program(self.host.ipfs, self.spec)

    async def _ask_for_saved_steps(self) -> set[int]:
        validators = await asyncio.to_thread(committee_peers, self.client, self.number)
        with contextlib.suppress(TimeoutError):  # those that have answered will do
            async with asyncio.timeout(STATUS_SECONDS):
                await asyncio.gather(*map(self._journals.poll, validators.values()))
        return {step for status in self._journals.statuses.values() for step in status.states}

    async def _download(self, head: CertifiedHead, step: int, is_wanted: Callable[[], bool]) -> TrainState | None:
        def rebuild(copy: Journal) -> TrainState | None:
            return copy.rebuild(self._program, step, self._certified_digest(head, step))

        async def check(_peer: str, copy: Journal) -> TrainState | None:
            return await asyncio.to_thread(rebuild, copy)

        scratch = self.kept.folder / "download"  # a fixed name, so that what a killed process has left goes too
        latest = max(self.kept.steps(), default=0)
        own = (latest, self.kept.path(latest))
        try:
            return await self._journals.download_journal(step, Journal(scratch / "journal"), check, is_wanted, own)
        finally:
            filesystem.discard(scratch)

    def _certified_digest(self, head: CertifiedHead, step: int) -> bytes:
        certification = next(each for each in head.certifications if step <= each.certificate.step)
        if step == certification.certificate.step:
            return certification.certificate.state
        following = fetch_segment(self.host.ipfs, certification)[step - certification.first_step]
        return following.record.state_digest
