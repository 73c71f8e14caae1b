"""Periodic model checkpoints, evaluated on the validation split and stored in the background."""

import asyncio
import contextlib
from collections.abc import Callable
from pathlib import Path

import msgspec

from hydra_node.curves import Evaluation
from hydra_node.errors import HydraError
from hydra_node.jobs.job import Job
from hydra_node.storage.disk import atomic_write
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.trainer.posting import Reporter
from hydra_node.training.engine.evaluate import checkpoint_buffers
from hydra_node.training.engine.state import TrainState
from hydra_node.training.engine.workload import TrainingWorkload
from hydra_node.training.optim.optimizers import Vector

MAX_TO_KEEP = 3


class CheckpointManager:
    """Snapshots, evaluates and stores the model every `segment_steps` steps, or later if a save is in progress.

    The latest `MAX_TO_KEEP` checkpoints stay pinned and are indexed by step in `folder`/checkpoints.json.
    `discard` deletes older ones, and all of them once the final model's CID is written to `folder`/model.
    """

    def __init__(
        self, ipfs: IpfsClient, job: Job, folder: Path, report: Reporter, discard: Callable[[Cid], object]
    ) -> None:
        self._discard = discard
        self._ipfs = ipfs
        self._job = job
        self._file = folder / "checkpoints.json"
        self._finished = folder / "model"
        self._report = report
        self._due = asyncio.Event()
        self.metrics: dict[str, float] = {}  # of the latest evaluation

    def on_step(self, step: int) -> None:
        if (step + 1) % self._job.spec.segment_steps == 0:
            self._due.set()

    async def run(self, workload: TrainingWorkload) -> None:
        """Save checkpoints until canceled. A storage failure skips the checkpoint and does not stop training."""
        while True:
            await self._due.wait()
            self._due.clear()
            try:
                await self.save(workload)
            except (HydraError, OSError) as error:
                self._report("checkpoint_failed", f"failed to store a checkpoint: {error}", {})

    async def save(self, workload: TrainingWorkload) -> None:
        step, parameters = await workload.snapshot()
        spec = self._job.spec
        # Evaluation is unpaid, so it is limited to a small part of a round's work.
        validation = self._job.validation.head(max(1, spec.segment_steps * spec.global_batch // 8))
        fields: dict[str, object] = {"step": step}
        if len(validation) and await workload.reserve_evaluation(validation):
            quality = await workload.evaluate(parameters, validation)
            workload.evaluation = Evaluation.of(step, quality.loss, quality.accuracy)
            self.metrics = {
                "validation_loss": round(quality.loss, 5),
                "validation_accuracy": round(quality.accuracy, 5),
            }
            fields.update(self.metrics)
        await asyncio.to_thread(self._store, step, parameters, fields)

    def _store(self, step: int, parameters: Vector, fields: dict[str, object]) -> None:
        cid = str(self._ipfs.add(checkpoint_buffers(self._job.program, parameters, step)))
        self._rotate(step, cid)
        self._report("checkpoint", "", fields | {"checkpoint": cid})

    def _rotate(self, step: int, cid: str) -> None:
        pinned, keep = self.pinned() | {step: cid}, 1 if self.finished else MAX_TO_KEEP
        dropped = {pinned.pop(old) for old in sorted(pinned)[:-keep]} - set(pinned.values())
        # Update the index before unpinning; otherwise a crash in between leaves entries that can never be unpinned.
        with atomic_write(self._file) as file:
            file.write(msgspec.json.encode({str(number): name for number, name in pinned.items()}))
        for name in dropped:
            self._discard(Cid.parse(name))

    def pinned(self) -> dict[int, str]:
        """Return the CIDs of the pinned checkpoints by step."""
        with contextlib.suppress(FileNotFoundError, msgspec.DecodeError, RecursionError):
            return msgspec.json.decode(self._file.read_bytes(), type=dict[int, str])
        return {}

    def finish(self, training: TrainState) -> str:
        """Store the final model, persist its CID and return it."""
        cid = str(self._ipfs.add(checkpoint_buffers(self._job.program, training.parameters, training.step)))
        self._ipfs.publish(Cid.parse(cid))
        with atomic_write(self._finished) as file:
            file.write(cid.encode())
        self._rotate(training.step, cid)
        return cid

    @property
    def finished(self) -> str:
        """The final model's CID, or an empty string until it is stored."""
        with contextlib.suppress(FileNotFoundError):
            return self._finished.read_text()
        return ""
