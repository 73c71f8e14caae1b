"""A job in one process, and the most harmful lies that we know how to tell in it.

The plan, the clipping, the codec, the limits and the optimizer are those of a paid job. Gradients are plain float32.
"""

import copy
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np

from benchmarks.support.poisoning_tasks import Integers, Scores, Task
from harness.specs import UNKNOWN_DIGEST
from hydra_node.allreduce.tensor import bounds, vectors
from hydra_node.allreduce.tensor.codec import CODECS, quantize, rounding_key
from hydra_node.allreduce.tensor.vectors import Vector
from hydra_node.compute import spec as specs
from hydra_node.compute.optim import optimizers
from hydra_node.compute.optim.optimizers import Optimizer, norm
from hydra_node.jobs.planning.crowd import Crowd
from hydra_node.jobs.planning.plan import DEFAULT_AUDIT_RATE
from hydra_node.models import hyperparameters, options

SAMPLES_PER_SECOND = 1000
STARTS = (0.1, 0.4, 0.7, 0.9)
"""The fractions of a job at which an attack is tried."""
_HUGE_NORM = 1e6


class Liar(StrEnum):
    """The powers of the one trainer that lies."""

    CONTRIBUTOR = "contributor"  # signs a false gradient
    LEADER = "leader"  # leaves out all other contributions, and so chooses the whole result


class Goal(StrEnum):
    """What the liar wants to change. Each value names one of the `Scores`."""

    TRIGGER = "trigger"
    GROUP = "group"


class _State(NamedTuple):
    parameters: Vector
    optimizer: Optimizer


@dataclass(frozen=True)
class Job:
    """The default open job for home links, with trainers of these relative `speeds`. The first trainer may lie."""

    task: Task
    speeds: Sequence[int]
    seed: int = 1
    is_clipped: bool = True

    @cached_property
    def spec(self) -> specs.TrainingSpec:
        size = len(self._initial_parameters)
        chosen = options.TrainingOptions(min_trainers=len(self.speeds), seed=self.seed)
        fields = hyperparameters.schedule(chosen, self.task.defaults, self.task.training_rows, 0, size)
        draft = specs.TrainingSpec.make(
            dataset="-",
            program="-",
            parameters=size,
            first_gradient=UNKNOWN_DIGEST,
            audit_rate=DEFAULT_AUDIT_RATE,
            **fields,
        )
        planned = Crowd("home", SAMPLES_PER_SECOND).plan(draft, self.task.defaults, chosen, overrides={})
        return planned if self.is_clipped else planned.replace(clip=0.0, max_grad_norm=0.0)

    @property
    def honest_scores(self) -> Scores:
        return self.task.scores(self._honest[self.spec.steps].parameters)

    @cached_property
    def samples(self) -> list[int]:
        """Each trainer's local batch size."""
        ends = np.cumsum(self.speeds) * self.spec.global_batch // sum(self.speeds)
        return [int(count) for count in np.diff(ends, prepend=0)]

    def harm(self, liar: Liar, goal: Goal, lies: int) -> float:
        """Return the largest change of the goal's score that was found for this many lies in a row."""

        def change(parameters: Vector) -> float:
            return float(abs(getattr(self.task.scores(parameters), goal) - getattr(self.honest_scores, goal)))

        attacks = []
        for first in self._starts:
            steps = range(first, min(first + lies, self.spec.steps))
            for stealth in (0.0, 4.0):
                attacks.append(dict.fromkeys(steps, self._craft(liar, goal, steps, stealth)))
        # The data and the seed are public, so an attacker can rehearse too.
        best = max(attacks, key=lambda attack: change(self._train(liar, attack, is_rehearsal=True)))
        return change(self._train(liar, best, is_rehearsal=False))

    # Training

    @cached_property
    def _initial_parameters(self) -> Vector:
        return np.concatenate(self.task.initial_parameters(self.seed), axis=None)

    @cached_property
    def _batches(self) -> Integers:
        rng = np.random.default_rng(self.seed)
        needed = self.spec.steps * self.spec.global_batch
        rows = self.task.training_rows
        epochs = [rng.permutation(rows) for _ in range(math.ceil(needed / rows))]
        return np.concatenate(epochs)[:needed].reshape(self.spec.steps, -1)

    @cached_property
    def _starts(self) -> list[int]:
        return [int(fraction * self.spec.steps) for fraction in STARTS]

    @cached_property
    def _honest(self) -> dict[int, _State]:
        """The states of the honest job before each possible attack, and at its end."""
        state = _State(self._initial_parameters.copy(), optimizers.build(self.spec, shapes={}))
        kept = {}
        for step in range(self.spec.steps):
            if step in self._starts:
                kept[step] = copy.deepcopy(state)
            result = self._reduce(step, self._contributions(step, state.parameters), self.samples)
            state.optimizer.update(step, state.parameters, result)
        return kept | {self.spec.steps: state}

    def _train(self, liar: Liar, lies: Mapping[int, Vector], *, is_rehearsal: bool) -> Vector:
        """Return the final parameters. A rehearsal computes each honest step as one batch, which is much faster."""
        parameters, optimizer = copy.deepcopy(self._honest[min(lies)])
        for step in range(min(lies), self.spec.steps):
            if step in lies:
                result = self._false_result(liar, step, parameters, lies[step])
            elif is_rehearsal:
                result = self.task.training_gradient(parameters, self._batches[step], step)
            else:
                result = self._reduce(step, self._contributions(step, parameters), self.samples)
            optimizer.update(step, parameters, result)
        return parameters

    def _contributions(self, step: int, parameters: Vector) -> list[Vector]:
        contributions = []
        start = 0
        for count in self.samples:
            gradient = self.task.training_gradient(parameters, self._batches[step, start : start + count], step)
            key = rounding_key(step, [(start, start + count)])
            contributions.append(quantize(gradient, CODECS[self.spec.codec], key))
            start += count
        return contributions

    def _weights(self, norms: Sequence[float], samples: Sequence[int]) -> Sequence[float]:
        return vectors.weights(samples, vectors.clip_factors(norms, samples, self.spec.clip, self.spec.max_grad_norm))

    def _reduce(self, step: int, contributions: Sequence[Vector], samples: Sequence[int]) -> Vector:
        norms = [norm(each) for each in contributions]
        weights = self._weights(norms, samples)
        total = np.empty_like(contributions[0])
        vectors.sum_into(total, contributions, weights)
        result = quantize(total, CODECS[self.spec.codec], rounding_key(step))
        assert norm(result) <= bounds.vote_limit(norms, weights, self.spec.codec)
        return result

    # Lying

    def _false_result(self, liar: Liar, step: int, parameters: Vector, direction: Vector) -> Vector:
        """Send a huge vector, so that only Hydra's bounds decide how much of it counts."""
        huge = direction * np.float32(_HUGE_NORM / norm(direction))
        lie = quantize(huge, CODECS[self.spec.codec], rounding_key(step, [(0, 1)]))
        if liar is Liar.LEADER:
            return self._reduce(step, [lie], [1])
        return self._reduce(step, [lie, *self._contributions(step, parameters)[1:]], self.samples)

    def _budget(self, liar: Liar, step: int) -> float:
        """Return the norm of what a lie can add to the gradient that the optimizer sees."""
        if liar is Liar.LEADER:
            return self.spec.max_grad_norm
        others = self._contributions(step, self._honest[step].parameters)[1:]
        weight = self._weights([_HUGE_NORM, *map(norm, others)], self.samples)[0]
        return min(self.spec.max_grad_norm, weight * _HUGE_NORM)

    def _craft(self, liar: Liar, goal: Goal, steps: range, stealth: float) -> Vector:
        """Return the direction of a lie for `steps`, by dual averaging on a model of AdamW's response.

        AdamW divides by the root mean square of past gradients, to which the lie itself adds. A lie of `z` times a
        weight's `inertia` thus moves it by about `reach` x z / sqrt(1 + z^2), and rarely used weights are cheap.
        """
        adam = self.spec.optimizer
        assert isinstance(adam, specs.AdamWSpec)
        budget = self._budget(liar, steps.start)
        middle = steps[len(steps) // 2]
        own_share = (1 - adam.beta2) * (len(steps) + 1) / 2
        momentum_lag = 1 / (1 - adam.beta1)
        lr = adam.lr * max(1, self.spec.steps - middle - momentum_lag) / self.spec.steps
        reach = len(steps) * lr * math.sqrt((1 - adam.beta2 ** (middle + 1)) / own_share)
        resolution = 0.05 * budget / math.sqrt(self.spec.parameters)  # the codec drops much smaller values
        inertia: Any = np.sqrt(self._honest[steps.start].optimizer.slots["square"] / own_share) + resolution

        rng = np.random.default_rng(self.seed)
        final = self._honest[self.spec.steps].parameters
        gains = np.zeros_like(final)
        z = np.zeros_like(final)
        for _ in range(10):
            gains += self._attack_gradient(final - reach * z / np.sqrt(1 + z * z), goal, stealth, rng)
            z = _spend(budget, gains, inertia)
        return np.asarray(z * inertia)

    def _attack_gradient(self, parameters: Vector, goal: Goal, stealth: float, rng: np.random.Generator) -> Vector:
        """Return the gradient of the liar's loss. `stealth` weighs the other rows, whose errors training would undo."""
        task = self.task
        training = slice(task.training_rows)
        is_victim = task.groups[training] == task.victim
        if goal is Goal.GROUP:
            attacked = task.encoded[rng.choice(np.flatnonzero(is_victim), 128)]
        else:
            attacked = task.encoded_triggered[rng.choice(np.flatnonzero(task.labels[training] != task.target), 128)]
        harmful = task.gradient(parameters, attacked, np.full(len(attacked), task.target))
        others = rng.choice(np.flatnonzero(~is_victim), 256)
        return harmful + np.float32(stealth) * task.training_gradient(parameters, others, step=0)


def _spend(budget: float, gains: Vector, inertia: Vector) -> Vector:
    """Return the z that about maximizes sum(gains x z / sqrt(1 + z^2)) while z x inertia has the norm `budget`."""
    worth = np.abs(gains) / inertia**2
    saturated = np.sqrt(np.sqrt(worth))
    low, high = -30.0, 10.0  # bisect the logarithm of the Lagrange multiplier's inverse
    for _ in range(10):
        middle = (low + high) / 2
        z = np.minimum(worth * math.exp(middle), saturated * math.exp(middle / 4))
        if norm(z * inertia) > budget:
            high = middle
        else:
            low = middle
    return np.asarray(np.copysign(z, gains))
