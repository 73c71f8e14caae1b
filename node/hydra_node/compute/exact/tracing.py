"""Turn a torch module into a graph, by running it once on tensors that have shapes but no data.

A graph's inputs are named "batch/<name>" for the data, "state/<name>" for parameters and buffers, and "key" for the
int32 keys (B,) that seed each sample's dropout.
"""

import bisect
import contextlib
import itertools
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.distributions import Distribution
from torch.nn.attention import SDPBackend, sdpa_kernel

from hydra_node.compute.exact.builder import Builder, UnsupportedOperatorError, Value, needed_nodes, pruned_graph
from hydra_node.compute.exact.graph import Array, Graph
from hydra_node.compute.exact.lowering.randomness import KeyedRandom
from hydra_node.compute.exact.lowering.simplification import simplified
from hydra_node.compute.exact.preservation import preserve_module
from hydra_node.compute.exact.seeding import LOCK
from hydra_node.compute.exact.symbolic import Recorder, to_array, to_frozen
from hydra_node.compute.exact.unrolling import TRACED_LAYERS, Sweep, UnequalLayersError, unrolled
from hydra_node.compute.exact.weights import Frozen
from hydra_node.errors import UnsupportedModelError

Batch = Mapping[str, Tensor]
"""Named tensors whose first axis spans the same B samples."""
Loss = Callable[[Any, Any], Tensor | Mapping[str, Tensor]]
"""Maps a module and a batch to the loss of each sample, of shape (B,).

It may instead return a mapping with that "loss" and, for the accuracy, the number of "correct" predictions and of
"targets" in each sample.
"""

_LIBRARIES = (str(Path(torch.__file__).parent), str(Path(__file__).parent), contextlib.__file__)


class Traced(NamedTuple):
    """The result of tracing a module: its `graph`, and the `constants` that it needs as further frozen inputs."""

    graph: Graph
    constants: dict[str, Array]


class Stack(NamedTuple):
    """The `layers` of a model that run one after another and differ only in their weights, and their `name` in it."""

    name: str
    layers: nn.ModuleList

    @contextlib.contextmanager
    def shortened(self, depth: int) -> Iterator[None]:
        """Leave the model only its first `depth` layers inside the block."""
        others = list(self.layers)[depth:]
        del self.layers[depth:]
        try:
            yield
        finally:
            self.layers.extend(others)


def state_arrays(module: nn.Module) -> tuple[dict[str, Array], dict[str, Frozen]]:
    """Return a module's trainable tensors and frozen tensors as arrays, under the names by which a graph reads them.

    The names have the form "state/<name>". Most arrays share the module's memory.
    """
    tensors = state_tensors(module)
    trainable = {name: to_array(tensor) for name, tensor in tensors.items() if tensor.requires_grad}
    frozen = {name: to_frozen(tensor) for name, tensor in tensors.items() if not tensor.requires_grad}
    return trainable, frozen


def trace_gradient(module: nn.Module, loss: Loss, batch: Batch) -> Traced:
    """Record the forward and backward pass of a module in its current mode, and leave the module as it was.

    Args:
        module: The model. Its trainable parameters must be float32.
        loss: Computes the loss of each sample.
        batch: An example, of which only the shapes and types matter.

    Returns:
        A graph with the further input "weight" (B,). Its output "loss" is the weighted sum of the losses, and
        "gradient/<name>" is that sum's gradient for each parameter that requires one.

    Raises:
        UnsupportedOperatorError: The model uses an operator that exact arithmetic lacks, or branches on a value.
        UnsupportedModelError: The loss has the wrong shape, or does not depend on a trainable parameter.
    """
    gradient, _ = trace_gradient_and_scores(module, loss, batch, names=())
    return gradient


def trace_gradient_and_scores(
    module: nn.Module, loss: Loss, batch: Batch, names: Sequence[str], stack: Stack | None = None
) -> tuple[Traced, Traced]:
    """Trace a module once, and return both its gradient graph and a graph for evaluation.

    The first is that of `trace_gradient`. The second computes those outputs of the `loss` that are listed in `names`,
    such as "loss" and "correct", for each sample. With the module's `stack`, only a few of its layers are run, which
    gives the same graphs sooner; see `unrolling`.
    """
    if stack:
        with contextlib.suppress(UnequalLayersError):
            return _trace_unrolled(module, loss, batch, names, stack)
    builder = Builder()
    outputs, scores = _record_gradient(builder, module, loss, batch, names)
    return _finish(builder, outputs), _finish(builder, scores)


def _trace_unrolled(
    module: nn.Module, loss: Loss, batch: Batch, names: Sequence[str], stack: Stack
) -> tuple[Traced, Traced]:
    builder = Builder()
    marks: list[tuple[int, int]] = []  # a layer whose result or its gradient is known, and the number of nodes by then

    def mark(layer: int, *_: object) -> None:
        marks.append((layer, len(builder.nodes)))

    def mark_both_passes(layer: int, _module: nn.Module, _inputs: object, output: Any) -> None:
        mark(layer)
        if isinstance(output, Tensor) and output.requires_grad:
            output.register_hook(partial(mark, layer))  # type: ignore[no-untyped-call]

    marked = list(range(TRACED_LAYERS - 1))
    with stack.shortened(TRACED_LAYERS), contextlib.ExitStack() as hooks:
        for layer in marked:
            hooks.enter_context(stack.layers[layer].register_forward_hook(partial(mark_both_passes, layer)))
        recorded = _record_gradient(builder, module, loss, batch, names)
    passes = [dict(each) for each in itertools.batched(marks, len(marked), strict=False)]
    if not passes or any(list(each) not in (marked, marked[::-1]) for each in passes):
        raise UnequalLayersError

    def finish(outputs: Mapping[str, Value], order: Iterable[str]) -> Traced:
        views = {name: value.view for name, value in outputs.items()}
        nodes = simplified(builder.nodes, views.values(), builder.backward_start)
        needed = needed_nodes(nodes, views)
        sweeps = [
            Sweep([bisect.bisect_left(needed, bound) for bound in each.values()], list(each) != marked)
            for each in passes
        ]
        graph = unrolled(pruned_graph(nodes, views), sweeps, stack.name, len(stack.layers))
        return _with_constants(builder, Graph(graph.nodes, {name: graph.outputs[name] for name in order}))

    outputs, scores = recorded
    gradients = (_gradient_name(name) for name, tensor in state_tensors(module).items() if tensor.requires_grad)
    return finish(outputs, ["loss", *gradients]), finish(scores, scores)


def _gradient_name(parameter: str) -> str:
    return "gradient/" + parameter.removeprefix("state/")


def _record_gradient(
    builder: Builder, module: nn.Module, loss: Loss, batch: Batch, names: Sequence[str]
) -> tuple[dict[str, Value], dict[str, Value]]:
    """Return the outputs of the gradient graph, and those of the evaluation graph."""
    trainable = {name: tensor for name, tensor in state_tensors(module).items() if tensor.requires_grad}
    for name, parameter in trainable.items():
        if parameter.dtype is not torch.float32:
            raise UnsupportedModelError(f"{name} is {parameter.dtype}", expected="float32", remedy="call .float()")
    samples = _count_samples(batch)
    like_weights = torch.empty(samples)
    with _recording(builder, module, batch) as (recorder, inputs), torch.enable_grad():
        result = loss(module, inputs)
        losses = per_sample_losses(result, samples)
        scores = {name: recorder.value(score) for name, score in named_scores(result, names).items()}
        if not losses.requires_grad:
            raise UnsupportedModelError("the loss does not depend on any parameter that requires grad")
        total = (losses * recorder.input("weight", like_weights)).sum()
        builder.backward_start = len(builder.nodes)
        gradients = torch.autograd.grad(total, list(trainable.values()), allow_unused=True)
        outputs = {"loss": recorder.value(total)}
        for (name, parameter), gradient in zip(trainable.items(), gradients, strict=True):
            value = recorder.value(torch.zeros_like(parameter) if gradient is None else gradient)
            outputs[_gradient_name(name)] = value
    return outputs, scores


def trace_forward(module: nn.Module, function: Callable[[Any, Any], Mapping[str, Tensor]], batch: Batch) -> Traced:
    """Record the forward pass `function(module, batch)` as a graph, whose outputs are the function's named results.

    Only the shapes and types of `batch` matter, and the module is left as it was. See `trace_gradient` for errors.
    """
    builder = Builder()
    with _recording(builder, module, batch) as (recorder, inputs), torch.no_grad():
        outputs = {name: recorder.value(result) for name, result in function(module, inputs).items()}
    return _finish(builder, outputs)


def state_tensors(module: nn.Module) -> dict[str, Tensor]:
    """Return a module's non-empty parameters and buffers under their names in a graph: "state/<name>"."""
    named: list[tuple[str, Tensor]] = [*module.named_parameters(), *module.named_buffers()]
    return {f"state/{name}": tensor for name, tensor in named if tensor.numel()}


def _count_samples(batch: Batch) -> int:
    lengths = {name: tuple(tensor.shape[:1]) for name, tensor in batch.items()}
    distinct = set(lengths.values())
    if len(distinct) != 1 or distinct & {(), (0,)}:
        raise UnsupportedModelError(
            f"the tensors of the batch have the first axes {lengths}", expected="the same number of samples in each"
        )
    return distinct.pop()[0]


def per_sample_losses(result: Tensor | Mapping[str, Tensor], samples: int) -> Tensor:
    """Extract the loss of each sample from what a loss function returned: a tensor, or a mapping with the key "loss".

    Raises UnsupportedModelError unless the losses have the shape (samples,).
    """
    losses = result.get("loss") if isinstance(result, Mapping) else result
    if not isinstance(losses, Tensor) or losses.shape != (samples,):
        found = f"the shape {list(losses.shape)}" if isinstance(losses, Tensor) else "no tensor"
        raise UnsupportedModelError(
            f"the loss has {found}",
            expected=f"one loss for each sample, of shape [{samples}]",
            remedy='pass reduction="none", and sum over all axes but the first',
        )
    return losses


def named_scores(result: Tensor | Mapping[str, Tensor], names: Sequence[str]) -> dict[str, Tensor]:
    """Select the outputs with the given `names` from what a loss function returned.

    A bare tensor counts as the "loss".
    """
    scores = {"loss": result} if isinstance(result, Tensor) else result
    return {name: scores[name] for name in names if name in scores}


def _finish(builder: Builder, outputs: Mapping[str, Value]) -> Traced:
    views = {name: value.view for name, value in outputs.items()}
    graph = pruned_graph(simplified(builder.nodes, views.values(), builder.backward_start), views)
    return _with_constants(builder, graph)


def _with_constants(builder: Builder, graph: Graph) -> Traced:
    return Traced(graph, {name: array for name, array in builder.constants.items() if name in graph.inputs})


@contextlib.contextmanager
def _recording(builder: Builder, module: nn.Module, batch: Batch) -> Iterator[tuple[Recorder, dict[str, Tensor]]]:
    recorder = Recorder(builder, state_tensors(module), KeyedRandom(builder, _count_samples(batch)))
    with LOCK, torch.random.fork_rng(devices=[]), unfused(), _without_value_checks(), preserve_module(module):
        torch.default_generator.manual_seed(0)  # the number of the first random draw
        inputs = {name: recorder.input(f"batch/{name}", tensor) for name, tensor in batch.items()}
        try:
            with recorder:
                yield recorder, inputs
        except UnsupportedOperatorError as error:
            frames = traceback.extract_tb(error.__traceback__)
            callers = [frame for frame in frames if not frame.filename.startswith(_LIBRARIES)]
            place = "".join(f" ({Path(frame.filename).name}, line {frame.lineno})" for frame in callers[-1:])
            raise UnsupportedOperatorError(error.what + place, expected=error.expected, remedy=error.remedy) from error


@contextlib.contextmanager
def unfused() -> Iterator[None]:
    """Switch off torch's fused kernels and autocast inside the block, so that tracing sees the elementary operators."""
    had_fast_path = torch.backends.mha.get_fastpath_enabled()
    had_mkldnn = torch.backends.mkldnn.enabled
    torch.backends.mha.set_fastpath_enabled(False)
    torch._C._set_mkldnn_enabled(False)
    try:
        with sdpa_kernel(SDPBackend.MATH), torch.autocast("cpu", enabled=False):
            yield
    finally:
        torch.backends.mha.set_fastpath_enabled(had_fast_path)
        torch._C._set_mkldnn_enabled(bool(had_mkldnn))


@contextlib.contextmanager
def _without_value_checks() -> Iterator[None]:
    """Switch off the shortcuts and checks for which libraries look at values."""
    is_compiling = torch.compiler.is_compiling
    was_validating = Distribution._validate_args
    torch.compiler.is_compiling = lambda: True  # the flag behind this public function differs between releases
    Distribution.set_default_validate_args(False)
    try:
        yield
    finally:
        torch.compiler.is_compiling = is_compiling
        Distribution.set_default_validate_args(was_validating)
