"""Choose which checkpoint of a sponsor's own job to export, and make sure that this machine has it intact.

A worse checkpoint never stands in for the best one. What is missing is recomputed, and if that fails, the export stops.
A machine that has not followed the job recomputes the steps that a following one downloads, and so chooses alike.
"""

import asyncio
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise

from hydra_node.chain.bindings.events import Certified
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import first_canceled_at
from hydra_node.compute.engine.state import InvalidStateError, checkpoint_buffers
from hydra_node.compute.engine.state_cache import StateCache
from hydra_node.compute.inputs import open_program
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.evaluation.curve import ValidationCurve, checkpoint_spacing
from hydra_node.evaluation.results import Validation
from hydra_node.events import Listener, Note, report_stage
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.jobs.checkpoints.folder import RunFolder
from hydra_node.jobs.checkpoints.recomputing import recompute_checkpoints
from hydra_node.jobs.checkpoints.scoring import complete_curve
from hydra_node.runner.checkpoints import KeptCheckpoints
from hydra_node.system.terminal import pluralize

_MISSED_INTERVALS = 2  # between two points of a curve, beyond which the sponsor is told of the gap


def choose_step(curve: ValidationCurve, available: Collection[int], wanted: int | None = None) -> int:
    """Return the step of the checkpoint to export, which may have to be recomputed.

    That is the `wanted` step if one is given, or else the best on the validation `curve`, or the latest of those that
    are `available` if no trained checkpoint has been measured.

    Raises:
        InvalidOptionError: The wanted step is neither available nor on the curve.
    """
    known = {*available, *(point.step for point in curve.points)}
    if wanted is not None:
        if wanted not in known:
            steps = ", ".join(map(str, sorted(known)))
            raise InvalidOptionError(f"this machine has no checkpoint of step {wanted}", expected=f"one of {steps}")
        return wanted
    if curve.best is None or not curve.points[-1].step:  # the untrained model must not win for lack of rivals
        return max(available)
    return curve.best.step


def store_kept(ipfs: Blocks, spec: TrainingSpec, kept: KeptCheckpoints, step: int) -> Cid:
    """Add the weights that are `kept` for `step` to IPFS, and return their CID. Blocking.

    Raises:
        InvalidStateError: The checkpoint is missing or damaged.
    """
    program = open_program(ipfs, spec)
    return ipfs.add(checkpoint_buffers(program, kept.read_parameters(program, step), step), pin=False)


@dataclass(frozen=True)
class CheckpointChoice:
    """Finds the best checkpoint of a paid job for the job's own sponsor.

    Attributes:
        client: Reads the chain.
        ipfs: Provides the job's files.
        number: The job's ID.
        spec: The job's definition.
        folder: Holds the checkpoints that this machine has, and their results.
        validation: The held-out rows and the baseline from the job's plan.
        published: The step and the CID of the last checkpoint, once validators have published that.
        report: Receives notes on what is recomputed.
        states: Keeps the results of the frozen layers.
    """

    client: ChainClient
    ipfs: Blocks
    number: int
    spec: TrainingSpec
    folder: RunFolder
    validation: Validation
    published: tuple[int, Cid] | None
    report: Listener
    states: StateCache

    async def find(self, wanted: int | None = None) -> tuple[int, Cid]:
        """Return the step and the CID of the best checkpoint, or of the one after the `wanted` steps.

        Raises:
            InvalidOptionError: This machine knows of no checkpoint at the wanted step.
            HydraError: The checkpoints cannot be scored, or the chosen one cannot be recomputed.
        """
        if wanted is None and self.spec.validation_split:
            report_stage("choosing the best version of the model")
            with self._explaining(f"cannot tell which checkpoint of job {self.number} is the best"):
                await self._measure_all()
        step = choose_step(self.folder.curve(), {0, *self._at_hand()}, wanted)
        if self.published and step == self.published[0]:
            return self.published
        try:
            return step, await self._store(step)
        except InvalidStateError:
            self.report(Note(f"the checkpoint of step {step:,} is missing or damaged, and is being recomputed"))
        self.folder.checkpoints.delete(step)
        with self._explaining(f"the checkpoint of step {step:,} is missing or damaged, and cannot be recomputed"):
            await self._recompute([step])
            return step, await self._store(step)

    async def _measure_all(self) -> None:
        """Score every checkpoint that competes, after recomputing those that this machine lacks."""
        spacing = checkpoint_spacing(self.spec, self.validation.samples, stops_early=self.folder.stops_early())
        if self.published and not self._has_followed(self.published[0]):
            self.folder.add_lost(self._competing_steps(self.published[0], spacing))
        await complete_curve(self.ipfs, self.spec, self.folder, self.validation, self.published, states=self.states)
        if lost := self.folder.lost():
            self.report(
                Note(
                    f"recomputing {pluralize(len(lost), 'checkpoint')} that this machine lacks, which can take as long "
                    f"as a local run of {max(lost):,} steps and resumes if it is interrupted; {self._way_out()}"
                )
            )
            await self._recompute(lost)
        for before, after in pairwise(point.step for point in self.folder.curve().points):
            if after - before > _MISSED_INTERVALS * spacing and self.published:
                self.report(
                    Note(
                        f"warning: this machine has missed the checkpoints between steps {before:,} and {after:,}; "
                        f"to let them compete too, delete {self.folder.checkpoints.folder} and export again"
                    )
                )

    def _has_followed(self, last: int) -> bool:
        """Return whether this machine has seen any checkpoint between the untrained one and the `last`."""
        measured = (point.step for point in self.folder.curve().points)
        return any(0 < step < last for step in (*measured, *self.folder.checkpoints.steps()))

    def _competing_steps(self, last: int, spacing: int) -> set[int]:
        """Return the steps before the `last` whose checkpoints a `CurveTracker` downloads while the job runs."""
        steps = set(range(spacing, last, spacing))
        history = self.client.history
        if canceled_at := first_canceled_at(history, self.number):  # from then on, it takes each certified head
            heads = history.find(Certified, job_id=self.number)
            earlier = sum(each.timestamp < canceled_at for each in heads)
            steps.update(each.certificate.step for each in heads[max(0, earlier - 1) :])
        return {step for step in steps if step < last}

    def _at_hand(self) -> list[int]:
        return [*self.folder.checkpoints.steps(), *(self.published[:1] if self.published else ())]

    def _way_out(self) -> str:
        """Return how to export a checkpoint that needs neither scoring nor recomputing."""
        step = self.published[0] if self.published else max(self._at_hand(), default=0)
        command = self.client.command(f"job export {self.number} --step {step} --out FOLDER")
        return f"to take step {step:,} instead, which may be worse, run: {command}"

    @contextmanager
    def _explaining(self, what: str) -> Iterator[None]:
        try:
            yield
        except (HydraError, OSError) as error:
            cause, first_aid = (error.what, error.remedy) if isinstance(error, HydraError) else (error, "")
            raise HydraError(f"{what}: {cause}", remedy=f"{first_aid or 'try again'}; or, {self._way_out()}") from error

    async def _recompute(self, steps: Collection[int]) -> None:
        await recompute_checkpoints(
            self.client,
            self.ipfs,
            self.number,
            self.spec,
            folder=self.folder,
            validation=self.validation,
            states=self.states,
            steps=steps,
        )

    async def _store(self, step: int) -> Cid:
        return await asyncio.to_thread(store_kept, self.ipfs, self.spec, self.folder.checkpoints, step)
