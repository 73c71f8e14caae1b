"""Run a module in plain torch, and a graph in ordinary float32, under conditions that make their results comparable.

`graph_precision` gives torch the float32 types and the random numbers of a graph. `UnroundedExecutor` frees a graph of
the 12-bit rounding in its matrix products.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch._ops import OpOverload

from hydra_node.compute.exact import backends, tracing
from hydra_node.compute.exact.builder import Builder, Value
from hydra_node.compute.exact.dispatch import EagerDispatchMode
from hydra_node.compute.exact.graph import Array, Node, Operator, Shape, View
from hydra_node.compute.exact.lowering.randomness import KeyedRandom
from hydra_node.compute.exact.reference import ReferenceExecutor
from hydra_node.compute.exact.seeding import LOCK
from hydra_node.compute.exact.symbolic import Recorder, to_array
from hydra_node.compute.exact.weights import CompactWeight, Frozen
from hydra_node.compute.fidelity import wide_products
from hydra_node.system import mapped_files

_HALF_PRECISION = (torch.float16, torch.bfloat16)
_SOFTMAXES = frozenset({"_softmax", "_log_softmax"})
_SUMS = frozenset({"mm", "addmm", "bmm", "baddbmm", "mv", "convolution", "convolution_backward", "sum", "mean"})


class Draws(NamedTuple):
    """The source of a model's random numbers, such as dropout masks, when it runs in torch for comparison with a graph.

    Attributes:
        keys: The int32 key of each sample, from which the numbers follow as in a graph.
        constant: If given, every uniform number has this value instead, whatever the shape of the batch.
    """

    keys: Array
    constant: float | None = None


@contextlib.contextmanager
def graph_precision(draws: Draws | None, noise: float = 0.0) -> Iterator[None]:
    """Make torch compute like a traced graph inside the block: in at least float32, and with a graph's random numbers.

    torch's generator is restored afterwards.

    Args:
        draws: The source of the random numbers that replace torch's own. None for a model that uses none.
        noise: The largest relative error to add to each operand of a matrix product or a sum, with which a caller
            measures how sensitive a model is to rounding. The errors are the same in every run, and a negative `noise`
            reverses their signs.
    """
    with LOCK, torch.random.fork_rng(devices=[]), contextlib.ExitStack() as stack:
        torch.default_generator.manual_seed(0)  # the number of the first random draw, as in a trace
        if draws:
            stack.enter_context(tracing.unfused())  # a fused kernel would draw out of sight
        with torch.autocast("cpu", enabled=False), _Control(draws, noise):
            yield


class _Control(EagerDispatchMode):
    def __init__(self, draws: Draws | None, noise: float) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._draws = draws
        self._noise = noise
        self._generator = torch.Generator().manual_seed(0)

    def __torch_dispatch__(
        self, func: OpOverload, types: object, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = {name: _widen(each) for name, each in (kwargs or {}).items()}
        if func is torch.ops.aten.mm.default and _is_large_weight(args[1]):
            return wide_products.multiply(self._operand(args[0]), args[1], self._operand)
        if func is torch.ops.aten.embedding.default:  # only the rows that are looked up need converting
            return _widen(func(*args, **kwargs))
        if not func.is_view:
            args = [_widen(each) for each in args]
        if self._draws and torch.Tag.nondeterministic_seeded in func.tags:
            return _draw(self._draws, func, args, kwargs)
        if self._noise and func.overloadpacket.__name__ in _SUMS:
            args = [self._disturb(each) for each in args]
        if func.overloadpacket.__name__ in _SOFTMAXES and args[0].dtype is torch.float32:
            # torch's kernels add a row from left to right. Over a vocabulary, that loses up to 0.1% of the total.
            return func(args[0].double(), *args[1:], **kwargs).float()
        return func(*args, **kwargs)

    def _operand(self, tensor: Tensor) -> Tensor:
        operand: Tensor = self._disturb(tensor.float()) if self._noise else tensor.float()
        return operand

    def _disturb(self, argument: Any) -> Any:
        if not isinstance(argument, Tensor) or not argument.is_floating_point():
            return argument
        # A sum of zeros and ones is a count. It is exact, and the model may well use it as an index.
        errors = torch.empty_like(argument).uniform_(-1, 1, generator=self._generator).masked_fill_(argument == 1, 0)
        return errors.mul_(self._noise).add_(1).mul_(argument)


def _is_large_weight(matrix: Tensor) -> bool:
    is_stored = matrix.dtype in _HALF_PRECISION or mapped_files.is_mapped(matrix.data_ptr())
    return is_stored and matrix.numel() > wide_products.SLAB


def _widen(argument: Any) -> Any:
    if isinstance(argument, Tensor) and argument.dtype in _HALF_PRECISION:
        widened = argument.float()
        wide_products.release(argument)
        return widened
    if isinstance(argument, torch.dtype) and argument in _HALF_PRECISION:
        return torch.float32
    return argument


class _ConstantRandom(KeyedRandom):
    def __init__(self, builder: Builder, constant: float) -> None:
        super().__init__(builder, samples=1)
        self._constant = constant

    def _uniform(self, shape: Shape) -> Value:
        return self._builder.constant(self._constant).expand(shape)


def _draw(draws: Draws, func: OpOverload, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Run a random operator, and overwrite its results with those of a graph of that one operator."""
    builder = Builder()
    random = KeyedRandom(builder, len(draws.keys))
    if draws.constant is not None:
        random = _ConstantRandom(builder, draws.constant)
    recorder = Recorder(builder, {}, random)
    tensors = {f"argument/{place}": each for place, each in enumerate(args) if isinstance(each, Tensor)}
    symbols = {name: recorder.input(name, tensor) for name, tensor in tensors.items()}
    with recorder:
        traced = func(*(symbols.get(f"argument/{place}", each) for place, each in enumerate(args)), **kwargs)
    graph = builder.finish({str(place): recorder.value(each) for place, each in enumerate(_as_tuple(traced))})
    inputs = {name: to_array(tensor) for name, tensor in tensors.items() if name in graph.inputs}
    outputs = backends.executor(builder.constants).run(graph, inputs | {"key": draws.keys})

    results = func(*args, **kwargs)
    for result, output in zip(_as_tuple(results), outputs.values(), strict=True):
        result.copy_(torch.from_numpy(output))
    return results


def _as_tuple(results: Tensor | tuple[Tensor, ...]) -> tuple[Tensor, ...]:
    return results if isinstance(results, tuple) else (results,)


# Only the product matters to the result. The others are replaced because their definitions are slow.
_ORDINARY: dict[Operator, Callable[..., Tensor]] = {
    Operator.MATMUL: lambda left, right: left @ right.mT,
    Operator.SUM: lambda values: values.sum(-1, dtype=values.dtype),
    Operator.MAX: lambda values: values.amax(-1),
    Operator.MAXIMUM: torch.maximum,
    Operator.EXP: torch.exp,
    Operator.LOG: torch.log,
}


class UnroundedExecutor(ReferenceExecutor):
    """Runs a graph in ordinary float32, without rounding the operands of matrix products to 12 bits.

    Its results can be compared closely with torch's, but their bits depend on the machine.
    """

    def _evaluate(self, node: Node, read: Callable[[View], Tensor], inputs: Sequence[Frozen | None]) -> Tensor:
        match node.operator, node.operands, inputs:
            case Operator.MATMUL, (left, right), (_, CompactWeight(shape=(rows, width)) as weight):
                layout = (right.shape, right.strides[1:])
                if layout in (((1, rows, width), (width, 1)), ((1, width, rows), (1, width))):
                    return wide_products.multiply_frozen(read(left), weight, is_transposed=right.strides[2] == 1)
            case Operator.GATHER, (table, index), (CompactWeight() as weight, _):
                wanted = read(index).tolist()
                is_whole = table.shape == weight.shape and table.runs() == [(weight.size, 1)]
                if is_whole and 0 <= min(wanted) <= max(wanted) < table.shape[0]:
                    return torch.cat([wide_products.rows_of(weight, row, row + 1) for row in wanted])
        return super()._evaluate(node, read, inputs)

    def _compute(self, node: Node, operands: Sequence[Tensor]) -> Tensor:
        if node.operator in _ORDINARY:
            return _ORDINARY[node.operator](*operands)
        return super()._compute(node, operands)
