"""The synchronous counterpart of a job with local steps, in one process."""

import math
import os

from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.samples import SampleSource
from hydra_node.compute.engine.evaluate import EvalResult
from hydra_node.compute.engine.profiler import build_model_within_memory
from hydra_node.compute.engine.program import Program
from hydra_node.compute.optim import optimizers
from hydra_node.compute.optim.optimizers import Vector

SEARCH_FRACTION = 0.1
MAX_SEARCH_RUNS = 6
MAX_GRAD_NORM = 1.0
THREADS = int(os.environ.get("OMP_NUM_THREADS") or os.cpu_count() or 1)
LOCAL_FIELDS = {"eps", "beta1", "momentum"}
"""Settings that a job changes for the sake of local steps. The baseline uses their usual values."""


class Baseline:
    """Takes an optimizer step on each inner batch of all trainers, until it has used `samples`."""

    def __init__(self, program: Program, train: SampleSource, validation: SampleSource, samples: int) -> None:
        self._spec, self._train, self._validation = program.spec, train, validation
        self._model = build_model_within_memory(program, threads=THREADS)
        self.initial = self._model.vector()
        self.batch = program.spec.global_batch // program.spec.inner_steps
        self.steps = math.ceil(samples / self.batch)

    def loss(self, parameters: Vector) -> float:
        """Return the held-out loss, or infinity for a model that has diverged."""
        self._model.load(parameters)
        batches = self._validation.batches(self.batch)
        loss = EvalResult.of(self._model.score(batch) for batch in batches).loss
        return loss if math.isfinite(loss) else math.inf

    def train(self, lr: float, steps: int) -> float:
        """Run the whole learning rate schedule in `steps` steps, and return the held-out loss."""
        spec, model, parameters = self._spec, self._model, self.initial.copy()
        changes = {"lr": lr, "warmup": spec.optimizer.warmup * steps // self.steps}
        kept = {name: value for name, value in spec.optimizer.to_dict().items() if name not in LOCAL_FIELDS}
        settings = spec.optimizer.from_dict(kept | changes)
        synchronous = {"optimizer": settings, "local": None, "steps": steps, "max_grad_norm": MAX_GRAD_NORM}
        optimizer = optimizers.build(spec.replace(**synchronous))
        sampler = Sampler(spec.seed, len(self._train))
        for step in range(steps):
            batch = self._train.draw(sampler, [(step * self.batch, (step + 1) * self.batch)])
            model.load(parameters)
            optimizer.update(step, parameters, model.gradient(batch).vector)
        return self.loss(parameters)

    def search(self) -> dict[float, float]:
        """Return the losses of short runs by learning rate, doubling and halving until the best has two neighbors."""
        losses: dict[float, float] = {}
        best = self._spec.optimizer.lr
        while len(losses) < MAX_SEARCH_RUNS and (left := [lr for lr in (best, 2 * best, best / 2) if lr not in losses]):
            losses[left[0]] = self.train(left[0], math.ceil(SEARCH_FRACTION * self.steps))
            best = min(losses, key=losses.__getitem__)
        return losses
