"""Recompute those checkpoints of a paid job that this machine has lost or never had, from the job's certified steps.

Validators keep a job's samples and the record of each step, but only its last weights. Training is reproducible to the
last bit, so those records lead to every checkpoint again, for the computation that the steps took the first time.
"""

import asyncio
from collections.abc import Collection
from functools import partial

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.compute.engine.state import TrainState
from hydra_node.compute.engine.state_cache import StateCache
from hydra_node.compute.inputs import open_samples
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import HydraError
from hydra_node.evaluation.checkpoint_scoring import CheckpointScorer
from hydra_node.evaluation.results import Validation
from hydra_node.events import report_stage
from hydra_node.ipfs.blocks import Blocks
from hydra_node.jobs.checkpoints.folder import RunFolder, RunTask
from hydra_node.jobs.checkpoints.scoring import complete_curve, load_scorer
from hydra_node.runner.local_training import run_stoppable
from hydra_node.runner.verification import TASK_SECONDS, CertifiedJob


async def recompute_checkpoints(
    client: ChainClient,
    ipfs: Blocks,
    number: int,
    spec: TrainingSpec,
    *,
    folder: RunFolder,
    validation: Validation,
    states: StateCache,
    steps: Collection[int],
) -> None:
    """Recompute a job's checkpoints after some `steps`, score them, and keep at least the best and the last of them.

    Each is saved at once, so that an interrupted call loses little. The program runs outside a sandbox, so the job must
    be this user's own.

    Raises:
        HydraError: No peer provides the job's samples or steps, the model does not fit in memory, or a step is false.
    """

    def load() -> tuple[CheckpointScorer, CertifiedJob]:
        scorer = load_scorer(ipfs, spec, validation, states)
        train, _ = open_samples(ipfs, scorer.model.program).split(spec)
        return scorer, CertifiedJob.of(client, ipfs, number, scorer.model, train, spec=spec)

    scorer, job = await asyncio.to_thread(load)
    for step in sorted(steps):
        async with folder.lock(RunTask.FETCHING):
            await asyncio.to_thread(folder.prune, spec, folder.capacity(spec))
            await run_stoppable(partial(_recompute, job, folder, step))
        await complete_curve(ipfs, spec, folder, validation, states=states, kept_scorer=lambda: scorer)


def _recompute(job: CertifiedJob, folder: RunFolder, step: int) -> None:
    """Replay the steps from the latest intact checkpoint up to `step`, and save the state that they lead to."""
    state = job.latest_state(folder.checkpoints, step) or TrainState.initial(job.model.program)
    while state.step < step:
        report_stage(f"recomputing a checkpoint: {state.step:,} of {step:,} steps")
        if job.task(state.step, step, TASK_SECONDS).run(job.model, job.samples, state):
            raise HydraError(f"step {state.step:,} is false, so no later checkpoint can be recomputed")
    if not job.is_certified(state):
        raise HydraError(f"the certified state after {step:,} steps does not follow from these steps")
    folder.checkpoints.add(state)
