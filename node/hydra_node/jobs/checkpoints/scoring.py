"""Score a paid job's downloaded checkpoints on its held-out rows, and add the results to its validation curve."""

import logging
from collections.abc import Callable

import joblib

from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.model import device_for
from hydra_node.compute.engine.state import STATE_VECTORS, InvalidStateError, read_checkpoint
from hydra_node.compute.engine.state_cache import StateCache
from hydra_node.compute.inputs import open_program
from hydra_node.compute.spec import TrainingSpec
from hydra_node.evaluation.checkpoint_scoring import CheckpointScorer
from hydra_node.evaluation.results import Validation
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.jobs.checkpoints.folder import RunFolder, RunTask
from hydra_node.protocol.jobs.job_files import checkpoint_limit
from hydra_node.runner.local_training import run_stoppable
from hydra_node.system.allocator import release_freed_memory
from hydra_node.system.sandbox.device_names import own_device

_SMALL_MODEL_BYTES = 1 << 20  # with torch loaded, looking for its garbage would stop the node for half a second
_TYPICAL_CHECKPOINTS = 10  # that one loaded model scores

_log = logging.getLogger(__name__)


def load_scorer(ipfs: Blocks, spec: TrainingSpec, validation: Validation, states: StateCache) -> CheckpointScorer:
    """Load a job's model and its held-out samples, and return the object that scores checkpoints on them. Blocking.

    `complete_curve` describes the arguments and the errors.
    """
    threads = max(1, joblib.cpu_count() // 2)  # this machine may also train or validate
    program = open_program(ipfs, spec)
    device = device_for(program, own_device.get()(), validation.samples * _TYPICAL_CHECKPOINTS)
    model = profiler.build_model_within_memory(
        program, device, vectors=STATE_VECTORS + 1, threads=threads, states=states
    )
    return CheckpointScorer.of(ipfs, model, validation)


async def complete_curve(
    ipfs: Blocks,
    spec: TrainingSpec,
    folder: RunFolder,
    validation: Validation,
    published: tuple[int, Cid] | None = None,
    *,
    states: StateCache,
    kept_scorer: Callable[[], CheckpointScorer] | None = None,
) -> None:
    """Score each of a paid job's checkpoints that has no validation result yet, and save the results one by one.

    Args:
        ipfs: Provides the job's model and samples.
        spec: The job's definition.
        folder: Holds the job's checkpoints and results.
        validation: The held-out rows and the baseline from the job's plan.
        published: The step and the CID of the final model that validators have published, which is then scored too.
        states: Keeps what the frozen layers compute for the held-out samples, which is the same for every checkpoint.
        kept_scorer: Returns a scorer that the caller keeps loaded. By default, the model is loaded for this call only.

    Raises:
        StorageError: No peer provides the weights or the dataset.
        InsufficientMemoryError: The model does not fit in memory.
    """

    def lacks_published() -> bool:
        return published is not None and not folder.curve().point_of(str(published[1]))

    def measure() -> None:
        scorer = kept_scorer() if kept_scorer else load_scorer(ipfs, spec, validation, states)
        program = scorer.model.program
        while steps := folder.unmeasured(spec):
            step = steps[0]
            try:
                parameters = folder.checkpoints.read_parameters(program, step)
            except InvalidStateError as error:
                _log.warning("an export will recompute a checkpoint: %s", error.what)
                folder.add_lost([step])
                folder.checkpoints.delete(step)
            else:
                folder.save_curve(scorer.extend(folder.curve(), parameters, step))
        if published and lacks_published():
            step, cid = published
            parameters = read_checkpoint(program, ipfs.cat(cid, checkpoint_limit(spec)))
            folder.save_curve(scorer.extend(folder.curve(), parameters, step))

    if not spec.validation_split:
        return
    async with folder.lock(RunTask.MEASURING):
        if folder.unmeasured(spec) or lacks_published():
            await run_stoppable(measure)
            if not kept_scorer and spec.frozen_bytes + 4 * spec.parameters > _SMALL_MODEL_BYTES:
                release_freed_memory()
