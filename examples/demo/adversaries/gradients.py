"""The false gradients that a trainer can submit. Start with `ATTACKS`."""

from collections.abc import Callable
from dataclasses import dataclass, replace

import numpy as np

from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.contribution import contribution
from hydra_node.compute.engine.model import Gradient, Model, empty_trace
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.errors import HydraError

SLOW_SECONDS = 20.0


@dataclass(frozen=True, slots=True)
class StepInputs:
    """The inputs of one step, plus the previous step's averaged gradient and parameters."""

    step: int
    model: Model
    parameters: Vector
    samples: Samples
    average: Vector
    stale_parameters: Vector

    def compute(self, parameters: Vector, samples: Samples) -> Gradient:
        self.model.load(parameters)
        return contribution(self.model, samples)

    def honest(self) -> Gradient:
        return self.compute(self.parameters, self.samples)


def _made_up(vector: Vector) -> Gradient:
    """Pass off a vector as a gradient. Whoever has not computed it knows neither the loss nor the trace."""
    return Gradient(vector, 0.0, empty_trace())


def _scaled(factor: float) -> Callable[[StepInputs], Gradient]:
    def attack(inputs: StepInputs) -> Gradient:
        honest = inputs.honest()
        return honest._replace(vector=honest.vector * np.float32(factor))

    return attack


def _random(inputs: StepInputs) -> Gradient:
    noise = np.random.default_rng(inputs.step).normal(size=len(inputs.parameters))
    return _made_up((noise / np.linalg.norm(noise)).astype(np.float32))


def _label_flip(inputs: StepInputs) -> Gradient:
    """Mirror the values of the program's last feed, which holds the targets, within their valid range."""
    feed = inputs.model.program.manifest.feeds[-1]
    tensors = dict(inputs.samples.tensors)
    tensors[feed.name] = feed.minimum + feed.maximum - tensors[feed.name]
    return inputs.compute(inputs.parameters, replace(inputs.samples, tensors=tensors))


def _copy(inputs: StepInputs) -> Gradient:
    """Sign the true gradient and loss like one who has seen them in another's messages, which hold no trace."""
    return inputs.honest()._replace(trace=empty_trace())


def _partial_batch(inputs: StepInputs) -> Gradient:
    return inputs.compute(inputs.parameters, inputs.samples.take(np.arange((len(inputs.samples) + 1) // 2)))


def _low_precision(inputs: StepInputs) -> Gradient:
    """Compute the gradient from parameters that are truncated to bfloat16."""
    truncated = inputs.parameters.view(np.uint32) & np.uint32(0xFFFF0000)
    return inputs.compute(truncated.view(np.float32), inputs.samples)


def _bit_flip(inputs: StepInputs) -> Gradient:
    """Flip the lowest bit of the largest element, or its sign if the job's codec would round that bit away."""
    honest = inputs.honest()
    bit = 0 if inputs.model.program.spec.codec == "fp32" else 31
    honest.vector.view(np.uint32)[np.abs(honest.vector).argmax()] ^= np.uint32(1 << bit)
    return honest


ATTACKS: dict[str, Callable[[StepInputs], Gradient]] = {
    "sign-flip": _scaled(-1.0),
    "scale": _scaled(100.0),
    "random": _random,
    "stale": lambda inputs: inputs.compute(inputs.stale_parameters, inputs.samples),
    "label-flip": _label_flip,
    "lazy": lambda inputs: _made_up(inputs.average),
    "copy": _copy,
    "partial-batch": _partial_batch,
    "low-precision": _low_precision,
    "bit-flip": _bit_flip,
    "slow": StepInputs.honest,
}


class Adversary:
    """Runs the attack `kind`, a key of ATTACKS, from step `first` on."""

    attacks = ATTACKS

    def __init__(self, kind: str, first: int = 0) -> None:
        self.kind = kind
        self.first = first
        self._average: Vector | None = None
        self._stale_parameters: Vector | None = None

    @classmethod
    def parse(cls, text: str) -> Adversary:
        """Parse `KIND@STEP`."""
        kind, _, first = text.partition("@")
        if kind not in ATTACKS or not first.isdecimal():
            raise HydraError(f"invalid adversary {text!r}", expected=f"KIND@STEP, KIND one of {', '.join(ATTACKS)}")
        return cls(kind, int(first))

    def pause(self, step: int) -> float:
        """Return the delay before contributing, in seconds."""
        return SLOW_SECONDS if self.kind == "slow" and step >= self.first else 0.0

    def contribution(self, model: Model, samples: Samples, step: int) -> Gradient:
        """Return what to submit for `samples`, given a model that holds the parameters before `step`."""
        parameters = model.vector()
        average = np.zeros_like(parameters) if self._average is None else self._average
        stale_parameters = parameters if self._stale_parameters is None else self._stale_parameters
        self._stale_parameters = parameters
        inputs = StepInputs(step, model, parameters, samples, average, stale_parameters)
        return self.attacks[self.kind](inputs) if step >= self.first and len(samples) else inputs.honest()

    def learn(self, average: Vector) -> None:
        """Record the averaged gradient of a committed step."""
        self._average = np.array(average)
