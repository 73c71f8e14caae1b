"""Check that a traced graph computes the same gradient as plain torch, apart from rounding errors.

A fixed tolerance cannot decide that. Exact arithmetic rounds the operands of matrix products to 12 bits, which changes
some correct gradients by 50%, whereas a wrong loss may change a gradient by only 0.1%. So the graphs are run in
ordinary float32 instead, and two equations are tested:

    the graphs on the micro-batches  =  torch on the micro-batches  =  torch on all their samples as one batch

The first equation fails if tracing missed something, and the second if a sample's loss depends on its batch. The
difference that float32 rounding can explain is measured for each tensor, by disturbing torch's operands in their last
bits (Monte Carlo arithmetic; Parker 1997).
"""

import contextlib
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from hydra_node.compute.exact import tracing
from hydra_node.compute.exact.graph import Array, Graph
from hydra_node.compute.exact.preservation import preserve_module
from hydra_node.compute.exact.symbolic import to_array, traced_dtype
from hydra_node.compute.exact.weights import Frozen
from hydra_node.compute.fidelity import eager
from hydra_node.compute.fidelity.eager import UnroundedExecutor
from hydra_node.errors import UnsupportedModelError

TOLERANCE = 1e-4  # of a tensor's norm; less than one rounding to 12 bits
NEGLIGIBLE = 1e-6  # of the whole gradient's norm: a tensor that should be zero holds only rounding errors
NOISE = 2.0**-19  # the last four of float32's 24 bits
NOISE_MARGIN = 8
POINTS = 3  # sets of weights at which a difference must appear
WEIGHT_CHANGE = 0.01
# Equal draws keep or drop a whole layer. The first passes even strong dropout, and the second also `rand() > p`.
CONSTANT_DRAWS = (0.1, 0.45)

Results = dict[str, Array]
"""The results of a run by name: the weighted sum "loss", and "gradient/<name>" for each parameter.

A run in torch also has the "losses" of the single samples.
"""


class WeightedBatch(NamedTuple):
    """A batch of B samples that both a traced graph and plain torch can compute, to compare their gradients.

    Attributes:
        tensors: The model's inputs by name.
        weights: The float32 weight of each sample's loss, of shape (B,).
        keys: The int32 key from which each sample's random numbers follow, of shape (B,).
    """

    tensors: tracing.Batch
    weights: Array
    keys: Array

    def take(self, rows: slice) -> WeightedBatch:
        """Return the samples in a slice of the batch's rows, with their weights and keys."""
        tensors = {name: tensor[rows] for name, tensor in self.tensors.items()}
        return WeightedBatch(tensors, self.weights[rows], self.keys[rows])

    def inputs(self) -> dict[str, Array]:
        """Return the batch as the inputs of a gradient graph."""
        arrays = {f"batch/{name}": to_array(tensor) for name, tensor in self.tensors.items()}
        return arrays | {"weight": self.weights, "key": self.keys}


class Difference(NamedTuple):
    """A loss or gradient that differs between two computations by more than rounding explains.

    `name` is "loss", "losses" or "gradient/<parameter>". `distance` is the L2 norm of the error relative to the
    expected value's.
    """

    name: str
    distance: float

    def __str__(self) -> str:
        subject = self.name.replace("gradient/", "gradient of ").replace("losses", "loss")
        return f"the {subject} differs by {self.distance:.2%}"


@contextlib.contextmanager
def compare_with_torch(module: nn.Module, loss: tracing.Loss, graphs: Sequence[Graph]) -> Iterator[Comparison]:
    """Yield a `Comparison`, which checks a module's traced gradient `graphs` against plain torch.

    Running the module may change it, as by updating a counter or a cache. Such changes are undone when the `with` block
    ends, but not between the runs inside it, so that the comparison detects a module whose results depend on earlier
    calls.
    """
    weights, _ = tracing.state_arrays(module)
    is_random = any("key" in graph.inputs for graph in graphs)
    with preserve_module(module):
        yield Comparison(module, loss, weights, is_random)


class Comparison:
    """Runs a module and its loss in plain torch, to check that its traced graphs compute the same gradient.

    Create it with `compare_with_torch`. Each method raises UnsupportedModelError if the loss fails in torch, or gives
    other results when it is run again.
    """

    def __init__(self, module: nn.Module, loss: tracing.Loss, weights: Mapping[str, Array], is_random: bool) -> None:
        self._module = module
        self._loss = loss
        self._weights = weights
        self._is_random = is_random

    def distance(self, found: Results, batches: Sequence[WeightedBatch]) -> float:
        """Return the relative L2 distance between the gradient in `found` and torch's gradient for the `batches`."""
        return distance(found, self._run_torch(batches, point=0))

    def check_graphs(
        self,
        graphs: Sequence[Graph],
        batches: Sequence[WeightedBatch],
        trainable: Mapping[str, Array],
        frozen: Mapping[str, Frozen],
    ) -> None:
        """Check that traced graphs compute the same loss and gradients as torch, apart from rounding.

        Args:
            graphs: The gradient graph for each of the batches.
            batches: Micro-batches, whose results are added.
            trainable: The graphs' trainable inputs.
            frozen: The graphs' frozen inputs and constants.

        Raises:
            UnsupportedModelError: They differ by more than rounding explains.
        """

        def run_graphs(point: int) -> Results:
            return run_unrounded(graphs, batches, _moved(trainable, point), frozen)

        # A module that keeps state agrees with its trace on its first call, so that call is not the one to compare.
        self._run_torch(batches[:1], point=0, backward=False)
        difference = _find_difference(run_graphs, partial(self._run_torch, batches))
        if difference:
            raise UnsupportedModelError(
                f"the traced model computes another function than PyTorch: {difference}, which is not rounding",
                expected="a model and a loss that depend only on the weights and the batch, in 32-bit numbers",
                remedy="pass values that change as part of the batch, and remove caches and branches on "
                "torch.compiler.is_compiling(). If there are none, Hydra mistranslates an operator: "
                "please report it, and choose another layer or model",
            )

    def check_repeatable(self, batch: WeightedBatch, calls: int) -> None:
        """Run the loss `calls` more times on one batch, and raise UnsupportedModelError if its result ever changes.

        A trace records one call, so it would freeze a counter, or a branch that Python chooses at random.
        """
        first = self._run_torch([batch], point=0, backward=False)
        for _ in range(calls):
            _require_repeatable(self._run_torch([batch], point=0, backward=False), first)

    def effect_of_splitting(
        self, whole: WeightedBatch, parts: Sequence[WeightedBatch], *, backward: bool = True
    ) -> Difference | None:
        """Check whether a sample's loss depends on its batch, by computing a batch in torch both whole and in parts.

        Args:
            whole: The batch.
            parts: The batch's samples in the same order, in parts that may be padded with samples of weight zero.
            backward: Whether to compare the gradients too, and not only each sample's loss.

        Returns:
            The largest difference that rounding does not explain, or None if there is none.
        """
        # Real draws depend on the shape of a tensor, so they would differ between the whole and its parts.
        for constant in CONSTANT_DRAWS if self._is_random else [None]:
            run = partial(self._run_torch, constant=constant, backward=backward)
            difference = _find_difference(partial(run, parts), partial(run, [whole]))
            if difference:
                return difference
        return None

    def _run_torch(
        self,
        batches: Sequence[WeightedBatch],
        point: int,
        noise: float = 0.0,
        *,
        constant: float | None = None,
        backward: bool = True,
    ) -> Results:
        tensors = tracing.state_tensors(self._module)
        parameters = {}
        for name, weight in _moved(self._weights, point).items():
            tensors[name].data = torch.from_numpy(weight)
            if backward:
                parameters[name.replace("state/", "gradient/", 1)] = tensors[name]

        totals = {name: torch.zeros_like(each) for name, each in parameters.items()} | {"loss": torch.zeros(())}
        sample_losses = []
        for batch in batches:
            weights = torch.tensor(batch.weights)
            draws = eager.Draws(batch.keys, constant) if self._is_random else None
            with _explaining_failure(), eager.graph_precision(draws, noise), torch.set_grad_enabled(backward):
                losses = self._losses(batch)
                total = (losses * weights).sum()
                if total.requires_grad:
                    gradients = torch.autograd.grad(total, list(parameters.values()), materialize_grads=True)
                    for name, gradient in zip(parameters, gradients, strict=True):
                        totals[name] += gradient
            totals["loss"] += total.detach()
            sample_losses.append(losses.detach()[weights != 0])
        totals["losses"] = torch.cat(sample_losses)
        return {name: to_array(total) for name, total in totals.items()}

    def _losses(self, batch: WeightedBatch) -> Tensor:
        # A loss may write to its batch.
        copies = {name: each.to("cpu", traced_dtype(each.dtype), copy=True) for name, each in batch.tensors.items()}
        return tracing.per_sample_losses(self._loss(self._module, copies), len(batch.weights))


def run_unrounded(
    graphs: Sequence[Graph],
    batches: Sequence[WeightedBatch],
    trainable: Mapping[str, Array],
    frozen: Mapping[str, Frozen],
) -> Results:
    """Run each gradient graph on its batch in ordinary float32, and add up the results. See `check_graphs`."""
    executor = UnroundedExecutor(frozen, "cpu")
    totals = {name: np.zeros(shape, np.float32) for name, (_, shape) in graphs[0].output_types.items()}
    for graph, batch in zip(graphs, batches, strict=True):
        executor.accumulate(graph, {**batch.inputs(), **trainable}, totals)
    return totals


def distance(found: Results, expected: Results) -> float:
    """Return the L2 distance between two results, relative to the norm of the `expected` gradient."""
    return _relative(math.hypot(*_errors(found, expected).values()), _gradient_norm(expected))


def _find_difference(run: Callable[[int], Results], run_torch: Callable[[int, float], Results]) -> Difference | None:
    """Return a difference that rounding does not explain, given functions of the point and, for torch, the noise.

    Rounding can flip a ReLU that the noise misses. Such an accident does not recur at other weights, but a fault does.
    """
    for point in range(1, POINTS + 1):
        expected = run_torch(point, 0.0)
        errors = _significant_errors(run(point), expected)
        if errors:
            _require_repeatable(run_torch(point, 0.0), expected)  # or the module's own changes would pass for noise
        for noise in (NOISE, -NOISE):
            if errors:
                effects = _errors(run_torch(point, noise), expected)
                errors = {name: error for name, error in errors.items() if error > NOISE_MARGIN * effects[name]}
        if not errors:
            return None
    return _largest(errors, expected)


def _require_repeatable(second: Results, first: Results) -> None:
    errors = _significant_errors(second, first)
    if errors:
        raise UnsupportedModelError(
            f"the model or its loss changes from one call to the next ({_largest(errors, first)} on the same batch), "
            "but a trace records one call",
            remedy="remove counters, running averages and stored outputs, and draw random numbers with torch",
        )


def _significant_errors(found: Results, expected: Results) -> dict[str, float]:
    """Judge each tensor by itself: Adam scales a small gradient up, so a fault in it matters as much as any."""
    negligible = NEGLIGIBLE * _gradient_norm(expected)
    errors = _errors(found, expected)
    return {name: error for name, error in errors.items() if error > TOLERANCE * _norm(expected[name]) + negligible}


def _errors(found: Results, expected: Results) -> dict[str, float]:
    return {name: _norm(_finite(found[name]) - _finite(expected[name])) for name in expected if name in found}


def _largest(errors: Mapping[str, float], expected: Results) -> Difference:
    differences = [Difference(name, _relative(error, _norm(expected[name]))) for name, error in errors.items()]
    return max(differences, key=lambda each: each.distance)


def _relative(error: float, norm: float) -> float:
    """Any deviation from zero counts as 100%."""
    return error / norm if norm else float(error > 0)


def _gradient_norm(results: Results) -> float:
    return math.hypot(*(_norm(each) for name, each in sorted(results.items()) if name.startswith("gradient/")))


def _norm(array: Array) -> float:
    values = _finite(array).ravel()
    return math.sqrt(np.einsum("i,i", values, values, dtype=np.float64))


def _finite(array: Array) -> Array:
    """Replace NaN and infinity with zero. They then agree with each other, and cannot hide a difference elsewhere."""
    is_finite = np.isfinite(array)
    return array if is_finite.all() else np.where(is_finite, array, 0)


def _moved(weights: Mapping[str, Array], point: int) -> dict[str, Array]:
    """Return a copy of the weights, which at every point but 0 has changed a little, as if by training.

    Initial weights hide faults: while LoRA's B is zero, so is the gradient of A, however it is computed.
    """
    moved = {name: weight.copy() for name, weight in sorted(weights.items())}
    if point:
        random = np.random.default_rng(point)
        for weight in moved.values():
            change = (random.random(weight.shape, np.float32) * 2 - 1) * WEIGHT_CHANGE
            weight[...] += change * weight if weight.any() else change
    return moved


@contextlib.contextmanager
def _explaining_failure() -> Iterator[None]:
    try:
        yield
    except (IndexError, RuntimeError, ValueError) as error:
        raise UnsupportedModelError(
            f"the model or its loss fails in plain PyTorch: {error}",
            expected="a loss that can be called repeatedly, on batches of any size",
        ) from error
