"""Give any participant of a demo cluster the checkpoints that a sponsor's machine keeps."""

import math
from collections.abc import Iterable

from examples.demo.cluster import Cluster
from hydra_node.compute.engine.state import TrainState
from hydra_node.runner.checkpoints import KeptCheckpoints
from hydra_node.runner.sandbox import JobSandbox
from hydra_node.runner.verification import CertifiedJob


def keep_states(cluster: Cluster, name: str, steps: Iterable[int]) -> None:
    """Replay job 1, and keep its states after the ascending true `steps` in the home of `name`. Blocking."""
    cluster.client.history.refresh()
    kept = KeptCheckpoints.of_job(cluster.folder / name, cluster.client, 1)
    with JobSandbox() as sandbox:
        job = CertifiedJob.load(cluster.client, cluster.ipfs, 1, sandbox)
        state = TrainState.initial(job.model.program)
        for step in steps:
            while state.step < step:
                false_step = job.task(state.step, step, math.inf).run(job.model, job.samples, state)
                assert false_step is None
            kept.add(state)
