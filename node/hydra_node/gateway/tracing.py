"""Tracing of a task's forward and backward pass into one ONNX graph (decision 0102).

Tracing patches torch's globals, so `graph.export_graph` runs this module as a process of its own.
"""

import functools
import json
import math
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, fx, nn
from torch._decomp import core_aten_decompositions
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.fx.experimental.proxy_tensor import make_fx
from torch.fx.experimental.symbolic_shapes import DimDynamic, ShapeEnv, StatelessSymbolicContext
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel

from hydra_node.training.config.spec import parse
from hydra_node.training.data.samples import Samples
from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.models.dropout import Dropout
from hydra_node.training.tasks.base import Task
from hydra_node.training.tasks.registry import load_task

_INPUTS = ("parameters", "features", "labels", "keys")
_aten = torch.ops.aten


def trace(task: Task, probe: Samples, path: Path) -> int:
    """Write the graph of the summed loss and its flat gradient, for micro-batches of any size and text length.

    Args:
        task: The job's task.
        probe: At least two samples, with RNG keys.
        path: The ONNX file to write.

    Returns:
        The peak activation memory of the job's largest sample, in bytes.
    """
    model = FlatModel(task)
    largest = task.pad(task.largest(probe))
    inputs = _inputs(model, largest)
    # Only tasks that pad texts have features of type int64, whose last dimension is the length.
    text = largest.features.dtype == np.int64 and largest.features.shape[-1] > 1
    axes = [set(), *({0, each.ndim - 1} if text else {0} for each in inputs[1:])]
    graph = _symbolic_trace(functools.partial(_Objective.gradient, _Objective(model)), inputs, axes)

    # The trace holds only one side of a branch on a shape, so try it on other shapes.
    single = task.pad(probe.take(np.array([0])))
    expected = model.gradient(single).vector * task.targets_per_sample
    if not np.linalg.norm(graph(*_inputs(model, single))[0].numpy() - expected) <= 1e-3 * np.linalg.norm(expected):
        raise ValueError("its computation depends on the shape of the batch")
    memory = _PeakMemory(graph)
    memory.run(*_inputs(model, largest.take(np.array([0]))))

    program = torch.onnx.export(
        graph.eval(),
        inputs,
        input_names=_INPUTS,
        output_names=("gradient", "loss"),
        dynamic_shapes=[dict.fromkeys(each, torch.export.Dim.DYNAMIC) for each in axes],
        dynamo=True,
        optimize=False,  # onnxruntime does it faster
        verbose=False,
    )
    assert program is not None
    for node in program.model.graph:
        node.metadata_props.clear()  # stack traces, with the operator's paths
    program.save(path, external_data=False)
    return memory.peak


def _inputs(model: FlatModel, batch: Samples) -> tuple[Tensor, ...]:
    assert batch.keys is not None
    return tuple(map(torch.from_numpy, (model.vector(), batch.features, batch.labels, batch.keys.view(np.int64))))


def _symbolic_trace(function: Callable[..., Any], inputs: Sequence[Tensor], axes: Sequence[set[int]]) -> fx.GraphModule:
    """Trace to operators that ONNX has. Only the given axes of each input may vary."""
    mode = FakeTensorMode(shape_env=ShapeEnv(), allow_non_fake_inputs=True)
    fakes = []
    for tensor, dynamic in zip(inputs, axes, strict=True):
        sizes = [DimDynamic.DYNAMIC if axis in dynamic else DimDynamic.STATIC for axis in range(tensor.ndim)]
        fakes.append(mode.from_tensor(tensor, symbolic_context=StatelessSymbolicContext(dynamic_sizes=sizes)))
    core: dict[Any, Any] = core_aten_decompositions()
    decompositions = {operator: rule for operator, rule in core.items() if "backward" in str(operator)}
    decompositions |= {
        _aten.convolution_backward.default: _convolution_backward,
        _aten.max_pool2d_with_indices_backward.default: _max_pool_backward,
        _aten.avg_pool2d_backward.default: _average_pool_backward,
        _aten.detach.default: lambda values: values,
    }
    with sdpa_kernel(SDPBackend.MATH):
        graph: fx.GraphModule = make_fx(function, decompositions, "symbolic", _allow_non_fake_inputs=True)(*fakes)
    graph.graph.eliminate_dead_code()
    graph.recompile()
    return graph


class _Objective(nn.Module):
    """A task's loss as a function of the flat parameter vector."""

    def __init__(self, model: FlatModel) -> None:
        super().__init__()
        self.task = model.task
        self.module = model.task.build()
        self.task.set_training(self.module)

    def forward(self, features: Tensor, labels: Tensor) -> Tensor:
        return self.task.loss(self.module, features, labels).total

    def gradient(self, parameters: Tensor, features: Tensor, labels: Tensor, keys: Tensor) -> tuple[Tensor, Tensor]:
        for layer in self.modules():
            if isinstance(layer, Dropout) and layer.rate and layer.training:
                vars(layer)["forward"] = functools.partial(_dropout, layer, keys)
        shapes = self.task.shapes()
        parts = torch.split(parameters.requires_grad_(), [shape.numel() for shape in shapes.values()])
        named = {f"module.{name}": part.view(shape) for (name, shape), part in zip(shapes.items(), parts, strict=True)}
        loss = torch.func.functional_call(self, named, (features, labels))
        return torch.autograd.grad(loss, parameters)[0], loss


class _PeakMemory(fx.Interpreter):
    """Measures the most bytes that are held at once by tensors whose size depends on the batch."""

    peak = 0

    def run_node(self, n: fx.Node) -> Any:
        storages = [
            value.untyped_storage()
            for node, value in self.env.items()
            if isinstance(value, Tensor) and "val" in node.meta and not isinstance(node.meta["val"].numel(), int)
        ]
        self.peak = max(self.peak, sum({each.data_ptr(): each.nbytes() for each in storages}.values()))
        return super().run_node(n)


def _dropout(layer: Dropout, keys: Tensor, values: Tensor) -> Tensor:
    """`Dropout.forward` and `sampler.mix` in int64, since torch cannot compute in uint64."""

    def signed(word: int) -> Tensor:
        return torch.tensor(word - (word >> 63 << 64))

    def fold(words: Tensor, bits: int) -> Tensor:
        return words ^ (torch.bitwise_right_shift(words, bits) & signed((1 << 64 - bits) - 1))

    def mix(words: Tensor) -> Tensor:
        words = fold(words + signed(0x9E3779B97F4A7C15), 30) * signed(0xBF58476D1CE4E5B9)
        return fold(fold(words, 27) * signed(0x94D049BB133111EB), 31)

    words = mix(keys[:, None] ^ mix(torch.arange(math.prod(values.shape[1:])) + signed(layer.layer_index << 40)))
    # Flipping the top bit turns the unsigned order into the signed one.
    keep = words ^ signed(1 << 63) >= signed(int(layer.rate * 2**64) ^ 1 << 63)
    return values * (keep.float() / (1.0 - layer.rate)).view(values.shape)


def _convolution_backward(grad: Tensor, images: Tensor, weight: Tensor, *options: Any) -> tuple[Tensor | None, ...]:
    _, stride, padding, dilation, transposed, _, groups, wanted = options
    if transposed or groups != 1 or set(dilation) != {1} or weight.ndim != 4:
        raise NotImplementedError("only plain 2-D convolutions can be trained")
    outputs, channels, rows, columns = weight.shape
    (height, width), (top, left) = images.shape[2:], padding
    if set(stride) == {1} and top < rows and left < columns:  # faster than a transposed convolution
        grad_images = functional.conv2d(
            grad, weight.flip(2, 3).transpose(0, 1), padding=(rows - 1 - top, columns - 1 - left)
        )
    else:
        rest = ((height + 2 * top - rows) % stride[0], (width + 2 * left - columns) % stride[1])
        grad_images = functional.conv_transpose2d(grad, weight, None, stride, padding, rest)
    # One matrix product over all patches (im2col). With channels last, gathering them copies whole pixels.
    pixels = np.arange((height + 2 * top) * (width + 2 * left)).reshape(height + 2 * top, -1)
    windows = np.lib.stride_tricks.sliding_window_view(pixels, (rows, columns))[:: stride[0], :: stride[1]]
    padded = functional.pad(images, (left, left, top, top)).flatten(2).transpose(1, 2)
    patches = padded.index_select(1, torch.tensor(windows.ravel().tolist())).view(-1, rows * columns * channels)
    grad_weight = grad.transpose(0, 1).reshape(outputs, -1) @ patches
    results = (
        grad_images,
        grad_weight.view(outputs, rows, columns, channels).permute(0, 3, 1, 2),
        grad.sum((2, 3)).sum(0),
    )
    return tuple(result if needed else None for result, needed in zip(results, wanted, strict=True))


def _max_pool_backward(grad: Tensor, images: Tensor, *options: Any) -> Tensor:
    zeros = grad.new_zeros(*images.shape[:2], math.prod(images.shape[2:]))
    return zeros.scatter_add(2, options[-1].flatten(2), grad.flatten(2)).view(images.shape)


def _average_pool_backward(grad: Tensor, images: Tensor, *options: Any) -> Tensor:
    kernel, stride, padding, ceil_mode, _, divisor = options
    if list(stride or kernel) != list(kernel) or any(padding) or divisor or not ceil_mode:
        raise NotImplementedError("only average pooling whose windows tile the image can be trained")
    for axis in (3, 2):
        windows = np.arange(images.shape[axis]) // kernel[axis - 2]
        sizes = torch.tensor(np.bincount(windows).tolist(), dtype=grad.dtype).view(-1, *[1] * (3 - axis))
        grad = (grad / sizes).index_select(axis, torch.tensor(windows.tolist()))
    return grad


def main(folder: Path) -> None:
    """Trace the job that `graph.export_graph` wrote to `folder`. An error becomes the last line of standard error."""
    torch.set_num_threads(1)
    try:
        task = load_task(parse((folder / "spec.json").read_bytes()), (folder / "weights").iterdir())
        activations = trace(task, Samples(**np.load(folder / "probe.npz")), folder / "graph.onnx")
    except Exception as error:
        cause: BaseException = error
        while cause.__cause__:
            cause = cause.__cause__
        raise SystemExit((str(cause).strip() or type(cause).__name__).splitlines()[0]) from error
    (folder / "activations.json").write_text(json.dumps(activations))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
