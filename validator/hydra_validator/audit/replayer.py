"""Recompute the gradients that a validator has drawn, in the background, and accuse on chain those that are false.

Each drawn step is saved with the state before it, in the format of an accusation's evidence. The file stays until its
replays have passed or its accusation is decided, so a validator that is killed loses neither a draw nor a finding.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from hydra_node.allreduce.core import record as records
from hydra_node.chain.bindings.events import Accused
from hydra_node.chain.enums import Role
from hydra_node.errors import HydraError
from hydra_node.events import Notice
from hydra_node.protocol.jobs.accusation_outcome import AccusationOutcome, outcome_of
from hydra_node.protocol.jobs.registration import enrollment_of
from hydra_node.runner import accusations
from hydra_node.system import filesystem
from hydra_validator.audit import sandboxed
from hydra_validator.audit.backlog import Backlog, Replay, StepWork
from hydra_validator.audit.job_resources import JobResources
from hydra_validator.audit.sandboxed import Refutation
from hydra_validator.events import ValidatorTopic

RETRY_SECONDS = 15


class _Finding(NamedTuple):
    """The digest of a false step's record, the CID of its evidence, and the wallets of its culprits."""

    record: bytes
    evidence: str
    culprits: frozenset[str]


def work_of(record: records.StepRecord) -> StepWork:
    """Return a step's number, its record's digest and each trainer's sample count.

    The record may still be unchecked.
    """
    samples = dict(zip(record.contributors, record.samples, strict=False))
    return StepWork(record.step, records.digest(record), samples)


class Replayer:
    """Recomputes the gradients in a validator's backlog, and sends an accusation to the chain when one is false.

    Args:
        resources: The job's files and sandboxes.
        backlog: The queue of drawn replays.
        on_convicted: Called with the wallets of the trainers that a replay has proved to be cheating.

    Attributes:
        accused: The wallets that some accusation on chain convicts, as far as this validator has judged.
    """

    def __init__(self, resources: JobResources, backlog: Backlog, on_convicted: Callable[[list[str]], None]) -> None:
        self.accused: set[str] = set()
        self._resources = resources
        self._backlog = backlog
        self._on_convicted = on_convicted
        self._watch = resources.services.watch
        self._folder = resources.journal.folder.absolute().with_name("backlog")
        self._has_work = asyncio.Event()
        self._unsent: list[_Finding] = []
        self._sent: list[_Finding] = []  # until a final round has covered them
        self._dismissed: set[str] = set()  # the wallets over which this member has lost a bond
        self._cannot_accuse = False

    @property
    def is_idle(self) -> bool:
        """Whether no gradient is waiting to be recomputed, and no accusation is waiting to be sent to the chain.

        Unsent accusations are ignored if the latest attempt to send one has failed.
        """
        return not self._backlog.replays and (not self._unsent or self._cannot_accuse)

    @property
    def evidence(self) -> set[str]:
        """The CIDs of the files that prove the false steps which this validator has found, and which are not yet
        decided.
        """
        return {finding.evidence for finding in (*self._unsent, *self._sent)}

    def file_of(self, record: bytes) -> Path:
        """Return the file in which a drawn step and the state before it are saved, given the digest of the step's
        record.
        """
        return self._folder / record.hex()

    def draw(self, work: StepWork) -> list[Replay]:
        """Choose at random which gradients of a training step this validator audits by recomputing them.

        The list is empty if none is chosen, or if the step is already queued or accused. Otherwise, the caller must
        save the step at the path that `file_of` returns, and then queue the list with `add`.
        """
        return [] if work.record in self._needed_records() else self._backlog.draw(work)

    def add(self, replays: Sequence[Replay]) -> None:
        """Queue the gradients that `draw` has chosen from a step for recomputation. The step must be saved on disk.

        On a hosted network, they can replace a step that is waiting in the queue. That step's file is then deleted.
        """
        needed = self._needed_records()
        self._backlog.admit(replays)
        self._delete_unneeded(needed)
        self._has_work.set()

    async def restore(self) -> None:
        """Queue again the replays of the steps that were saved on disk before this validator restarted."""
        for work in await asyncio.to_thread(self._read_saved):
            self._backlog.add(self.draw(work))  # any of them may have crashed that process, or have been found false

    async def run(self) -> None:
        """Run the queued replays and send accusations for the false ones, until canceled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._keep_replaying())
            group.create_task(self._keep_accusing())

    async def replay_next(self) -> bool:
        """Recompute the next gradient in the queue, and queue an accusation if it proves false.

        If the queue's next entry is a whole step, each call recomputes only one trainer's gradient of that step.

        Returns:
            True if a gradient was recomputed, and False if the queue is empty.

        Raises:
            HydraError: The recomputation could not be run. Its entry has moved to the end of the queue.
        """
        replay = self._backlog.next_replay()
        if replay is None:
            return False
        resources = self._resources
        call = partial(sandboxed.replay, resources.settings, str(self.file_of(replay.record)), replay.peer)
        try:
            progress = await resources.compute(f"the replay of step {replay.step}", call)
        except HydraError:
            self._backlog.finish(replay)
            self._backlog.add([replay])  # at the end of the queue, so that it holds up no other
            raise
        if progress.is_finished:
            needed = self._needed_records()
            refuted = progress.refuted
            if refuted is not None:  # before `finish`, which lets this member sign for the step
                self.accuse(replay.step, replay.record, refuted)
            if self._backlog.is_best_effort:
                resources.replayed_marker(replay.record).touch()
            self._backlog.finish(replay, refuted.culprits if refuted else ())
            self._delete_unneeded(needed)
            whole = replay.peer is None
            cost = {"step": replay.step, "samples": replay.samples, "whole": whole, "seconds": progress.seconds}
            resources.report(Notice("", ValidatorTopic.REPLAYED, details=cost))
        return True

    def accuse(self, number: int, record: bytes, false: Refutation) -> None:
        """Act on a step that has proved false: report its culprits to the certifier, and queue an accusation for the
        chain.

        Args:
            number: The zero-based number of the step.
            record: The digest of the step's record.
            false: The culprits, and the CID of the file with which other validators can confirm the finding.
        """
        wallets = enrollment_of(self._watch.client, self._resources.job_id).wallets
        offenses = {wallets[peer]: offense.value for peer, offense in false.culprits.items()}
        self._unsent.append(_Finding(record, false.evidence, frozenset(offenses)))
        self._on_convicted(list(offenses))
        for wallet, offense in offenses.items():
            self._resources.report(Notice(f"step {number} is false: {wallet} {offense}", ValidatorTopic.CONVICTED))

    async def _keep_replaying(self) -> None:
        while True:
            try:
                # Loading the model in advance keeps the first finding from being late.
                await self._resources.compute("the model", partial(sandboxed.load_model, self._resources.settings))
                while await self.replay_next():
                    pass
                self._has_work.clear()
                await self._has_work.wait()
            except HydraError as error:
                self._resources.report(Notice(str(error)))
                await self._watch.until_time(self._watch.now + RETRY_SECONDS)

    async def _keep_accusing(self) -> None:
        while True:
            await self._watch.until(self._has_unsent)
            finding = self._unsent[0]
            try:
                await self._send(finding)
            except HydraError as error:
                self._cannot_accuse = True
                self._resources.report(Notice(f"cannot accuse yet: {error}"))
                await self._watch.until_time(self._watch.now + RETRY_SECONDS)
            else:
                self._cannot_accuse = False
                self._unsent.remove(finding)
                self._delete_unneeded({finding.record})

    def _has_unsent(self) -> bool:
        """Return whether any finding awaits `_send`, after taking back those whose accusations a final round has
        covered.

        If the voters could not replay one in time, its culprit would otherwise be safe from this member for good.
        """
        client = self._watch.client
        for finding in list(self._sent):
            own = self._watch.find(Accused, job_id=self._resources.job_id, accuser=client.address, cid=finding.evidence)
            outcomes = {outcome_of(client.history, each) for each in own}
            if AccusationOutcome.OPEN in outcomes:
                continue
            if AccusationOutcome.DISMISSED in outcomes:
                self._dismissed |= finding.culprits
            self.accused -= finding.culprits
            self._sent.remove(finding)
            self._unsent.append(finding)
        return bool(self._unsent)

    async def _send(self, finding: _Finding) -> None:
        """Accuse a step, unless its culprits are already dealt with, so that this would only tie up a bond."""
        client = self._watch.client
        enrollment = enrollment_of(client, self._resources.job_id)
        dealt_with = enrollment.slashed.union(self._dismissed, *(each.culprits for each in self._sent))
        # A cheat could accuse itself with evidence that only this member gets. An expulsion shows that a quorum has it.
        dealt_with |= enrollment.expelled & self.accused
        if not finding.culprits <= dealt_with:
            await self._watch.call(accusations.accuse, client, self._resources.job_id, Role.VALIDATOR, finding.evidence)
            self._sent.append(finding)
            await self._watch.next_update()  # `_has_unsent` looks for the accusation in the history

    def _needed_records(self) -> set[bytes]:
        return self._backlog.records | {finding.record for finding in (*self._unsent, *self._sent)}

    def _delete_unneeded(self, candidates: set[bytes]) -> None:
        # Not in a thread: the same step could be saved again meanwhile.
        for record in candidates - self._needed_records():
            filesystem.remove(self.file_of(record))

    def _read_saved(self) -> list[StepWork]:
        self._folder.mkdir(parents=True, exist_ok=True)
        for unfinished in self._folder.glob(".*"):
            filesystem.remove(unfinished)
        saved = [work_of(accusations.read_step(file).record) for file in self._folder.iterdir()]
        return sorted(saved, key=lambda work: work.step)
