"""The model while it is trained: into the store on a schedule, evaluated on what was held out, beside the training."""

import asyncio
import contextlib
from pathlib import Path

import msgspec

from hydra_node.errors import HydraError
from hydra_node.jobs.job import Job
from hydra_node.storage.disk import replacing
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.trainer.posting import Reporter
from hydra_node.training.engine.compute import single_threaded
from hydra_node.training.engine.evaluate import checkpoint, evaluate
from hydra_node.training.engine.state import TrainState
from hydra_node.training.engine.workload import TrainingWorkload
from hydra_node.training.optim.optimizers import Vector

KEPT = 3


class Checkpoints:
    """Every `round_steps` steps, or later if one is still on its way, the model is copied, evaluated and stored.

    The newest `KEPT` stay pinned; `folder`/checkpoints.json names them by step. The training waits for the copy alone.
    The finished model is named in `folder`/model.
    """

    def __init__(self, ipfs: IpfsClient, job: Job, folder: Path, report: Reporter) -> None:
        self._ipfs = ipfs
        self._job = job
        self._file = folder / "checkpoints.json"
        self._finished = folder / "model"
        self._report = report
        self._due = asyncio.Event()

    def stepped(self, step: int) -> None:
        """The step of that number was committed."""
        if (step + 1) % self._job.spec.round_steps == 0:
            self._due.set()

    async def run(self, workload: TrainingWorkload) -> None:
        """Works until it is cancelled; a store that fails costs a checkpoint, not the training."""
        while True:
            await self._due.wait()
            self._due.clear()
            try:
                await self.save(workload)
            except (HydraError, OSError) as error:
                self._report("checkpoint_failed", f"a checkpoint was not stored: {error}", {})

    async def save(self, workload: TrainingWorkload) -> None:
        """Takes a checkpoint now; raises what evaluating and storing it raise."""
        step, parameters = await workload.snapshot()
        await asyncio.to_thread(self._take, step, parameters)

    def _take(self, step: int, parameters: Vector) -> None:
        spec, held_out = self._job.spec, self._job.held_out
        facts: dict[str, object] = {"step": step}
        if len(held_out):
            single_threaded()
            quality = evaluate(spec, parameters, held_out)
            facts |= {"held_out_loss": round(quality.loss, 5), "held_out_accuracy": round(quality.accuracy, 5)}
        cid = str(self._ipfs.add(checkpoint(spec, parameters, step)))
        kept = self.kept() | {step: cid}
        dropped = {kept.pop(old) for old in sorted(kept)[:-KEPT]} - set(kept.values())
        # First the file: a process killed in between would for ever try to drop what is gone.
        with replacing(self._file) as file:
            file.write(msgspec.json.encode({str(number): name for number, name in kept.items()}))
        self._report("checkpoint", "", facts | {"checkpoint": cid})
        for name in dropped:
            self._ipfs.unpin(Cid.parse(name))

    def kept(self) -> dict[int, str]:
        """The CIDs of the checkpoints in the store by step."""
        with contextlib.suppress(FileNotFoundError, msgspec.DecodeError):
            return msgspec.json.decode(self._file.read_bytes(), type=dict[int, str])
        return {}

    def finish(self, training: TrainState) -> str:
        """Stores the finished model; its CID, which later processes still know."""
        cid = str(self._ipfs.add(checkpoint(self._job.spec, training.parameters, training.step)))
        with replacing(self._finished) as file:
            file.write(cid.encode())
        return cid

    @property
    def finished(self) -> str:
        """The finished model's CID; empty as long as it is not stored."""
        with contextlib.suppress(FileNotFoundError):
            return self._finished.read_text()
        return ""
