"""Download a running job's checkpoints from the journals that its validators serve to anybody.

Only certified steps are taken, for which the sponsor already owes the pay. A state counts only if it has the digest
that the chain names, so a validator can withhold a checkpoint, but cannot forge one.
"""

import asyncio
import contextlib
from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.state import TrainState
from hydra_node.compute.inputs import open_program
from hydra_node.compute.spec import TrainingSpec
from hydra_node.p2p.host import Host
from hydra_node.protocol.jobs.head import Head
from hydra_node.protocol.jobs.job import swarm_id
from hydra_node.protocol.jobs.registration import committee_peers
from hydra_node.protocol.jobs.segments import fetch_segment
from hydra_node.runner.checkpoints import KeptCheckpoints
from hydra_node.runner.journal import Journal, PeerJournals, checkpoint_interval, protocol_of
from hydra_node.system import filesystem

STATUS_SECONDS = 5.0  # for validators to say which states they have


def next_due(latest: int, spacing: int) -> int:
    """Return the step from which another checkpoint is wanted, given the step of the `latest`."""
    return (latest // spacing + 1) * spacing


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


@dataclass(frozen=True)
class CheckpointFetcher:
    """Adds the states of job `number` to those that are `kept`. The job's program must be this machine's own."""

    client: ChainClient
    host: Host
    number: int
    spec: TrainingSpec
    kept: KeptCheckpoints

    async def fetch_next(self, head: Head, spacing: int, *, is_over: bool) -> bool:
        """Keep the next checkpoint up to `head`, if one is due, and return False if it was looked for in vain.

        Args:
            head: The job's certificates.
            spacing: The intended steps between checkpoints.
            is_over: Whether training has ended, so that the head itself is wanted too.
        """
        latest = max(self.kept.steps(), default=0)
        due = next_due(latest, spacing)
        steps = [head.step] if is_over and latest < head.step else []
        if due > head.step and not steps:
            return True
        saved = await self._ask_for_saved_steps()
        if due <= head.step:
            steps[:0] = steps_to_try(due, head.step, saved, spacing=spacing, interval=checkpoint_interval(self.spec))
        for step in dict.fromkeys(steps):
            state = await self._download(head, step, latest)
            if state is not None:
                await asyncio.to_thread(self.kept.add, state)
                return True
        return not steps

    @cached_property
    def _journals(self) -> PeerJournals:
        return PeerJournals(self.host, protocol_of(swarm_id(self.client, self.number, 0)), self.spec)

    @cached_property
    def _program(self) -> Program:
        return open_program(self.host.ipfs, self.spec)

    async def _ask_for_saved_steps(self) -> set[int]:
        validators = await asyncio.to_thread(committee_peers, self.client, self.number)
        with contextlib.suppress(TimeoutError):  # those that have answered will do
            async with asyncio.timeout(STATUS_SECONDS):
                await asyncio.gather(*map(self._journals.poll, validators.values()))
        return {step for status in self._journals.statuses.values() for step in status.states}

    async def _download(self, head: Head, step: int, latest: int) -> TrainState | None:
        def rebuild(copy: Journal) -> TrainState | None:
            return copy.rebuild(self._program, step, self._certified_digest(head, step))

        async def check(_peer: str, copy: Journal) -> TrainState | None:
            return await asyncio.to_thread(rebuild, copy)

        scratch = self.kept.folder / "download"  # a fixed name, so that what a killed process has left goes too
        own = (latest, self.kept.path(latest))
        try:
            return await self._journals.download_journal(step, Journal(scratch / "journal"), check, lambda: True, own)
        finally:
            filesystem.discard(scratch)

    def _certified_digest(self, head: Head, step: int) -> bytes:
        certification = next(each for each in head.certifications if step <= each.certificate.step)
        if step == certification.certificate.step:
            return certification.certificate.state
        following = fetch_segment(self.host.ipfs, certification)[step - certification.first_step]
        return following.record.state_digest
