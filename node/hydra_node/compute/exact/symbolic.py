"""Run torch code on tensors without data, so that each ATen operator adds nodes to a graph.

The operators are intercepted below autograd. A model therefore needs no changes, and its backward pass is recorded
like its forward pass.
"""

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch._decomp import decomposition_table
from torch._ops import OpOverload
from torch.nn import functional
from torch.utils._mode_utils import no_dispatch

from hydra_node.compute.exact import backends
from hydra_node.compute.exact.attention import Tracer, chunked_attention
from hydra_node.compute.exact.builder import Builder, UnsupportedOperatorError, Value, ValueKind
from hydra_node.compute.exact.dispatch import EagerDispatchMode
from hydra_node.compute.exact.graph import Array, Shape, contiguous_strides
from hydra_node.compute.exact.lowering import FACTORIES, OPERATORS, VIEWS
from hydra_node.compute.exact.lowering.indexing import write_rows
from hydra_node.compute.exact.lowering.randomness import KeyedRandom
from hydra_node.compute.exact.weights import CompactWeight, Encoding, Frozen

_DTYPES = {ValueKind.BOOL: torch.bool, ValueKind.INT: torch.int64, ValueKind.FLOAT: torch.float32}
_HALF_ENCODINGS = {torch.bfloat16: Encoding.BFLOAT16, torch.float16: Encoding.FLOAT16}
_LAYOUT: Final = ("C", "ALIGNED")  # weights that are mapped from a file may not be aligned
_IGNORED_OPTIONS = ("dtype", "layout", "device", "pin_memory", "memory_format", "non_blocking", "generator")
_RESHAPES = {Tensor.reshape, Tensor.reshape_as, Tensor.flatten, torch.reshape, torch.flatten}
_COMPACTIONS = {Tensor.contiguous, Tensor.ravel, torch.ravel}
_INTERLEAVINGS = {Tensor.repeat_interleave, torch.repeat_interleave}
_REPETITIONS = {Tensor.expand, *_RESHAPES, *_INTERLEAVINGS}


def kind_of_dtype(dtype: torch.dtype) -> ValueKind:
    """Return whether a graph stores tensors of a torch type as floats (float32), integers (int32) or booleans.

    Raises UnsupportedOperatorError for a complex type.
    """
    if dtype.is_complex:
        raise UnsupportedOperatorError("the model uses complex numbers, which exact arithmetic lacks")
    if dtype.is_floating_point:
        return ValueKind.FLOAT
    return ValueKind.BOOL if dtype is torch.bool else ValueKind.INT


def traced_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the torch type that a tensor of `dtype` has while a model is traced: float32, int64 or bool."""
    return _DTYPES[kind_of_dtype(dtype)]


def to_array(tensor: Tensor) -> Array:
    """Convert a torch tensor to the contiguous float32 or int32 NumPy array that a graph takes as an input.

    The array shares the tensor's memory if the tensor already has that form and is on the CPU.

    Raises:
        UnsupportedOperatorError: An integer does not fit 32 bits.
    """
    with no_dispatch():
        tensor = tensor.detach().cpu()
        if kind_of_dtype(tensor.dtype) is ValueKind.FLOAT:
            return np.require(tensor.float().numpy(), requirements=_LAYOUT)
        integers = np.require(tensor.int().numpy(), requirements=_LAYOUT)
        if not np.array_equal(integers, tensor.numpy()):
            raise UnsupportedOperatorError("a tensor holds an integer beyond 32 bits, which exact arithmetic lacks")
        return integers


def to_frozen(tensor: Tensor) -> Frozen:
    """Convert a torch tensor that is not trained to a graph's input, keeping a matrix of 16-bit floats in 16 bits.

    Such a matrix shares the tensor's memory if it is contiguous. Any other tensor is converted by `to_array`.
    """
    if tensor.dtype not in _HALF_ENCODINGS or tensor.dim() < 2:
        return to_array(tensor)
    encoding = _HALF_ENCODINGS[tensor.dtype]
    with no_dispatch():
        bits = tensor.detach().cpu().view(torch.int16).numpy()
    return CompactWeight(encoding, np.require(bits, requirements=_LAYOUT).view(encoding.code_type))


@functools.lru_cache(maxsize=256)  # every layer repeats the same few
def _dense_layout(shape: Shape, order: tuple[int, ...]) -> Value:
    """Return the position in memory of each element of a tensor whose axes are stored in the given order."""
    positions = Builder().range(math.prod(shape))
    return positions.reshape([shape[axis] for axis in order]).unpermute(order)


class _Cell:
    """The current content of a tensor. Graphs are immutable, so an in-place operator replaces the content.

    Attributes:
        layout: Where torch would keep each element, as a view that is no part of the graph.
    """

    def __init__(self, value: Value, writable: bool = True, like: _Cell | None = None) -> None:
        order = list(range(value.rank))
        if like is not None:
            order = like.layout.memory_order(order)
        self.layout: Value = _dense_layout(value.shape, tuple(order))
        self._value = value
        self._writable = writable

    def read(self) -> Value:
        return self._value

    def write(self, value: Value) -> None:
        if not self._writable:
            raise UnsupportedOperatorError(
                "the model changes a parameter or a buffer in place, as LongRoPE and training BatchNorm do",
                remedy="call .eval() on pretrained batch normalization layers and replace new ones with GroupNorm, "
                "or clone the tensor",
            )
        self._value = value


class _ViewCell(_Cell):
    """The content of a view, which reads from and writes to that of its base."""

    def __init__(self, base: _Cell, select: Callable[[Value], Value], value: Value) -> None:
        self.layout = select(base.layout)
        self._value = value
        self._base = base
        self._select = select
        self._source = base.read()

    def read(self) -> Value:
        source = self._base.read()
        if source is not self._source:
            self._source = source
            self._value = self._select(source)
        return self._value

    def write(self, value: Value) -> None:
        base = self._base.read()
        everything = base.builder.range(base.view.size)
        positions = self._select(everything.reshape(base.shape))
        if positions.view.node != everything.view.node or positions.view.runs() != everything.view.runs():
            value = write_rows(base.reshape((-1,)), positions, value)
        self._base.write(value.reshape(base.shape))


class _Repetition(NamedTuple):
    """Says that a tensor was made by repeating each head of `source`, which is its third axis from the end.

    Attributes:
        contents: The values of the tensor and of `source` at that time, which an in-place operator would replace.
    """

    source: Tensor
    contents: tuple[Value, Value]


class Symbolic(Tensor):
    """The tensor that a model sees while it is traced.

    It has a shape and a type, and a node of the graph in place of data.
    """

    cell: _Cell
    repetition: _Repetition | None = None

    @staticmethod
    def of(cell: _Cell) -> Symbolic:
        """Return a torch tensor without data that stands for a value of the graph, and has that value's shape and type.

        `cell` is a mutable holder of the value, whose content an in-place operator on the tensor replaces.
        """
        value = cell.read()
        tensor: Symbolic = Tensor._make_wrapper_subclass(Symbolic, value.shape, dtype=_DTYPES[value.kind])
        tensor.cell = cell
        return tensor

    @classmethod
    def __torch_function__(
        cls, func: Callable[..., Any], types: object, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        """Copy where torch would. It takes every traced tensor for contiguous, so it would share their elements."""
        with torch._C.DisableTorchFunctionSubclass():
            if func is functional.scaled_dot_product_attention:
                return chunked_attention(_TRACER, *args, **(kwargs or {}))
            result = func(*args, **(kwargs or {}))
            if (func in _RESHAPES or func in _COMPACTIONS) and args and isinstance(args[0], Symbolic):
                before, after = args[0].cell.layout.view, result.cell.layout.view
                has_gaps = after.runs() != [(after.size, 1)]
                if after.node != before.node or (has_gaps and func in _COMPACTIONS):
                    result = result.clone(memory_format=torch.contiguous_format)
            # A second tensor would be the counts of `repeat_interleave`, which may differ between heads.
            tensors = [each for each in (*args, *(kwargs or {}).values()) if isinstance(each, Tensor)]
            if func in _REPETITIONS and len(tensors) == 1 and isinstance(tensors[0], Symbolic):
                _note_repetition(func, tensors[0], result)
            return result

    @classmethod
    def __torch_dispatch__(cls, *_: object, **__: object) -> Any:
        raise UnsupportedOperatorError("the model kept a traced tensor and used it later", remedy="disable its cache")

    def __repr__(self) -> str:  # type: ignore[override]
        return f"Symbolic({list(self.shape)}, {self.dtype})"

    def tolist(self) -> Any:
        if self.dim() == 0:
            return self.item()
        return [row.tolist() for row in self]

    def numpy(self, *, force: bool = False) -> Any:
        return np.array(self.tolist())


class Recorder(EagerDispatchMode):
    """A torch dispatch mode that records a model as a graph: inside it, every ATen operator of this thread adds nodes.

    Args:
        builder: Receives the nodes.
        state: The real tensors that become inputs of the graph, by name. Other real tensors become constants.
        random: Translates the random operators.
    """

    def __init__(self, builder: Builder, state: Mapping[str, Tensor], random: KeyedRandom) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._builder = builder
        self._names = {_identity(tensor): name for name, tensor in state.items()}
        self._trained = {name: _addresses(tensor) for name, tensor in state.items() if tensor.requires_grad}
        self._operators = OPERATORS | random.operators()

    def input(self, name: str, like: Tensor) -> Tensor:
        """Declare an input of the graph with the shape and type of `like`, and return its traced tensor."""
        return Symbolic.of(_Cell(self._builder.input(name, kind_of_dtype(like.dtype), tuple(like.shape))))

    def value(self, tensor: Tensor) -> Value:
        """Return the graph value that a tensor currently stands for.

        A real tensor becomes an input or a constant of the graph.
        """
        return self._cell(tensor).read()

    def __torch_dispatch__(
        self, func: OpOverload, types: object, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        # torch omits trailing arguments that have their default value, and overloads differ in their defaults.
        args = (*args, *_positional_defaults(func)[len(args) :])
        name = func.overloadpacket.__name__
        if kwargs.get("generator") is not None:
            raise UnsupportedOperatorError(
                "the model draws from its own generator, but a graph draws from each sample's key",
                remedy="omit generator=, or draw the numbers once and keep them in a buffer",
            )
        if name == "_assert_async":  # torch's check of its arguments' values, which a graph cannot stop for
            return None
        if name == "_local_scalar_dense":
            return self._evaluate(self.value(args[0]))
        if func.namespace == "aten" and not _has_out(func):
            if name.endswith("_") and not name.endswith("__"):
                return self._apply_in_place(func, args, kwargs)
            if name in VIEWS or name in FACTORIES or name in self._operators:
                return self._lower(name, args, kwargs, _layout_source(func, args, kwargs))
        return self._decompose(func, args, kwargs)

    def _cell(self, tensor: Tensor) -> _Cell:
        if isinstance(tensor, Symbolic):
            if tensor.cell.read().builder is not self._builder:
                Symbolic.__torch_dispatch__()
            return tensor.cell
        kind = kind_of_dtype(tensor.dtype)
        name = self._names.get(_identity(tensor))
        address = tensor.data_ptr()
        for owner, addresses in self._trained.items():
            if address in addresses and owner != name:
                raise UnsupportedOperatorError(
                    f"another tensor shares its memory with {owner}, and would not follow it during training",
                    remedy="use the parameter itself, or clone the other tensor",
                )
        if name is None:
            return _Cell(self._builder.table(to_array(tensor), kind), writable=False)
        return _Cell(self._builder.input(name, kind, tuple(tensor.shape)), writable=False)

    def _unwrap(self, argument: Any) -> Any:
        if isinstance(argument, list | tuple):
            return [self._unwrap(each) for each in argument]
        return self.value(argument) if isinstance(argument, Tensor) else argument

    def _lower(self, name: str, args: Sequence[Any], kwargs: Mapping[str, Any], like: _Cell | None = None) -> Any:
        arguments = self._unwrap(args)
        options = {key: self._unwrap(each) for key, each in kwargs.items() if key not in _IGNORED_OPTIONS}
        if name in VIEWS:
            if any(isinstance(each, torch.dtype) for each in arguments):
                raise UnsupportedOperatorError("the model reinterprets the bits of a tensor with view(dtype)")

            def select(base: Value) -> Value:
                selected: Value = VIEWS[name](base, *arguments[1:], **options)
                return selected

            base = self._cell(args[0])
            return Symbolic.of(_ViewCell(base, select, select(base.read())))

        kind = None if kwargs.get("dtype") is None else kind_of_dtype(kwargs["dtype"])
        if kind is not None and isinstance(arguments[0], Value):
            arguments[0] = arguments[0].to(kind)
        if name in FACTORIES:
            result = FACTORIES[name](self._builder, kind, *arguments, **options)
        else:
            result = self._operators[name](*arguments, **options)
        if isinstance(result, tuple):
            return tuple(None if each is None else Symbolic.of(_Cell(each)) for each in result)
        if like is not None and like.layout.shape != result.shape:
            like = None
        return Symbolic.of(_Cell(result if kind is None else result.to(kind), like=like))

    def _apply_in_place(self, func: OpOverload, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Tensor:
        name = func.overloadpacket.__name__.removesuffix("_")
        target: Tensor = args[0]
        if name in VIEWS and isinstance(target, Symbolic):
            target.cell = self._lower(name, args, kwargs).cell
            shape = target.cell.read().shape
            with no_dispatch():
                return target.as_strided_(shape, contiguous_strides(shape))
        if name in self._operators:
            result = self._lower(name, args, kwargs)
        else:
            out_of_place = getattr(getattr(torch.ops.aten, name, None), func._overloadname, func)
            result = self._decompose(out_of_place, args, kwargs)
        cell = self._cell(target)
        cell.write(self.value(result).to(cell.read().kind))
        return target

    def _decompose(self, func: OpOverload, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Express an operator in others, as torch itself defines it."""
        result = NotImplemented
        if func.namespace == "aten":
            with self:
                try:
                    if func in decomposition_table:
                        result = decomposition_table[func](*args, **kwargs)
                    else:
                        result = func.decompose(*args, **kwargs)
                except (_MissingOperatorError, _UnknownValueError) as error:
                    raise _MissingOperatorError(func) from error
        if result is NotImplemented:
            raise _MissingOperatorError(func)
        return result

    def _evaluate(self, value: Value) -> float:
        """Compute a number that Python asks for, which must not depend on the inputs."""
        content = _compute_if_known(value)
        if content is None:
            raise _UnknownValueError(
                "the model branches on, or reads into Python, a value that depends on the data or the weights",
                remedy="compute both outcomes and choose with torch.where",
            )
        number: float = content.item()
        return bool(number) if value.kind is ValueKind.BOOL else number


def _compute_if_known(value: Value) -> Array | None:
    """Return the elements of a value, or None if they depend on the data or the weights."""
    graph = value.builder.finish({"result": value})
    if not graph.inputs.keys() <= value.builder.constants.keys():
        return None
    return backends.executor(value.builder.constants).run(graph, {})["result"]


def _known_content(tensor: Tensor) -> Array | None:
    """Like `_compute_if_known`, for a traced tensor. A real one may be a weight, which can be replaced."""
    if not isinstance(tensor, Symbolic):
        return None
    value = tensor.cell.read()
    # An axis that is only broadcast, such as that of the heads, would multiply the work.
    stored_shape = [length if stride else 1 for length, stride in zip(value.shape, value.view.strides, strict=True)]
    return _compute_if_known(value.strided(stored_shape, value.view.strides))


def _note_repetition(func: Callable[..., Any], operand: Symbolic, result: Symbolic) -> None:
    """Note whether the `result` of one of `_REPETITIONS` repeats each head of another tensor.

    transformers repeats heads in two steps. It expands (..., heads, 1, positions, width), and then merges two axes.
    """
    source: Tensor = operand
    if func in _RESHAPES:
        source = _unrepeated(operand)
        is_merged = result.dim() == operand.dim() - 1 and result.shape[:-3] == operand.shape[:-4]
        if source is operand or source.shape[-3] != 1 or not is_merged:
            return
        source = source.squeeze(-3)
    only_heads_differ = (result.shape[:-3], result.shape[-2:]) == (source.shape[:-3], source.shape[-2:])
    if result.dim() == source.dim() >= 3 and only_heads_differ and result.shape[-3] > source.shape[-3]:
        result.repetition = _Repetition(source, (_value_of(result), _value_of(source)))


def _unrepeated(tensor: Tensor) -> Tensor:
    """Return the tensor whose heads were repeated to make `tensor`, if neither has changed since, or else `tensor`."""
    if not isinstance(tensor, Symbolic) or tensor.repetition is None:
        return tensor
    source, contents = tensor.repetition
    is_unchanged = contents == (_value_of(tensor), _value_of(source))
    has_own_gradient = tensor.requires_grad != source.requires_grad or tensor._backward_hooks
    return source if is_unchanged and not has_own_gradient else tensor


def _value_of(tensor: Tensor) -> Value:
    # The active recorder answers any operator on a real tensor with a traced one.
    traced = tensor if isinstance(tensor, Symbolic) else torch.ops.aten.alias(tensor)
    return traced.cell.read()


_TRACER = Tracer(_value_of, lambda value: Symbolic.of(_Cell(value)), _known_content, _unrepeated)


class _UnknownValueError(UnsupportedOperatorError):
    pass


class _MissingOperatorError(UnsupportedOperatorError):
    def __init__(self, operator: OpOverload) -> None:
        variant = " with out=" if _has_out(operator) else ""
        super().__init__(
            f"the model uses the operator {operator.overloadpacket}{variant}, which exact arithmetic lacks",
            remedy="express it with other operators, or choose another model",
        )


@functools.cache  # reading a schema takes as long as recording its operator
def _positional_defaults(func: OpOverload) -> tuple[Any, ...]:
    return tuple(each.default_value for each in func._schema.arguments if not each.kwarg_only)


@functools.cache
def _has_out(func: OpOverload) -> bool:
    return any(each.is_out for each in func._schema.arguments)


def _layout_source(func: OpOverload, args: Sequence[Any], kwargs: Mapping[str, Any]) -> _Cell | None:
    """Return the operand whose order of axes in memory torch gives to the result, if there is one."""
    is_elementwise = torch.Tag.pointwise in func.tags or func is torch.ops.aten._to_copy.default
    if not is_elementwise or kwargs.get("memory_format") not in (None, torch.preserve_format):
        return None
    cells = [each.cell for each in args if isinstance(each, Symbolic)]
    # A broadcast axis has no place in the order.
    whole = [cell for cell in cells if all(stride for _, stride in cell.layout.view.runs())]
    return max(whole, key=lambda cell: cell.layout.view.size, default=None)


def _addresses(tensor: Tensor) -> range:
    """Return addresses that certainly belong to a tensor. One with gaps may be interleaved with others."""
    return range(tensor.data_ptr(), tensor.data_ptr() + (tensor.nbytes if tensor.is_contiguous() else 1))


def _identity(tensor: Tensor) -> tuple[object, ...]:
    """Autograd hands back aliases of the tensors that it saved, so `id` would not recognize them."""
    return tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()
