"""Generate the OpenCL source for a graph, and the list of kernel launches that runs it.

Matrix products, reductions and lookups use the fixed kernels in `kernels.cl`. A chain of elementwise steps gets a
kernel of its own, whose text depends only on its operations and on how they are connected. Offsets, sizes and strides
go into a table of arguments, and constants stay in memory. All layers of a model thus share their kernels, and nothing
that a stranger wrote, neither a name nor a number, ever reaches the compiler.
"""

import functools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from importlib import resources
from typing import NamedTuple, Self, final

import numpy as np

from hydra_node.compute.exact.constants import BLOCK
from hydra_node.compute.exact.fused import functions, planner
from hydra_node.compute.exact.fused.instructions import (
    CANONICALIZE,
    ENCODINGS,
    LANES,
    OPCODES,
    OPERATIONS,
    Compute,
    Elements,
    Gather,
    Instruction,
    Load,
    Map,
    Matmul,
    Pack,
    Place,
    Reduce,
    ScatterAdd,
    Store,
    ceil_div,
)
from hydra_node.compute.exact.graph import Array, DType, Graph, Operator
from hydra_node.compute.exact.weights import Encoding

_STRIP_BYTES = 1 << 26  # a product with this much of a weight has enough tiles to occupy a large GPU
_SCATTER_ITEMS = 1 << 12  # each scans the whole index, so more of them than run at once would only add work


BUILD_OPTIONS = "-cl-fp32-correctly-rounded-divide-sqrt -w"
SIDE = 8
GROUP = SIDE * SIDE
"""The number of parallel threads (OpenCL work items) in each work group that runs a kernel.

It is small enough for the registers and the local memory of any GPU.
"""
MICRO = 4
"""The number of rows, and of columns, of a matrix product's result that one GPU thread (OpenCL work item) computes."""
RANGE = OPCODES[Operator.RANGE, DType.INT]

_F, _I = DType.FLOAT, DType.INT
_WRAPPING = ("+", "-", "*", "<<")
_COMPARISONS = ("<", "<=", ">", ">=", "==")


@final
class _Variable(functions.Expression):
    """A C expression. Each step is assigned to a new variable, by a statement that is appended to `body`."""

    def __init__(self, body: list[str], text: str, dtype: DType) -> None:
        self._body = body
        self._dtype = dtype
        self.text = text

    @property
    def is_float(self) -> bool:
        return self._dtype is _F

    def _assign(self, text: str, dtype: DType) -> Self:
        name = f"t{len(self._body)}"
        self._body.append(f"{'float' if dtype is _F else 'int'} {name} = {text};")
        return _Variable(self._body, name, dtype)

    def constant(self, number: float) -> Self:
        # Bits leave the compiler nothing to round, and can spell infinity and NaN.
        bits = int(np.float32(number).view(np.uint32)) if self.is_float else int(number) % 2**32
        return _Variable(self._body, f"as_{'float' if self.is_float else 'int'}({bits:#x}u)", self._dtype)

    def _binary(self, symbol: str, other: Self) -> Self:
        if symbol in _WRAPPING and not self.is_float:  # signed overflow is undefined in C
            return self._assign(f"as_int(as_uint({self.text}) {symbol} as_uint({other.text}))", _I)
        return self._assign(f"{self.text} {symbol} {other.text}", _I if symbol in _COMPARISONS else self._dtype)

    def _select(self, chosen: Self, otherwise: Self) -> Self:
        return self._assign(f"{self.text} ? {chosen.text} : {otherwise.text}", chosen._dtype)

    def is_nan(self) -> Self:
        return self._assign(f"{self.text} != {self.text}", _I)

    def apply(self, name: functions.ExactFunction) -> Self:
        return self._assign(f"{name}({self.text})", _F)

    def shift_in_zeros(self, count: Self) -> Self:
        return self._assign(f"as_int(as_uint({self.text}) >> {count.text})", _I)

    def floor_divide(self, divisor: Self) -> Self:
        # In 64 bits, because -2^31 / -1 overflows. C rounds towards zero, which is up for a negative quotient.
        left, right = f"(long){self.text}", f"(long){divisor.text}"
        was_rounded_up = f"({left} % {right} != 0 && ({left} < 0) != ({right} < 0))"
        return self._assign(f"as_int((uint)({left} / {right} - {was_rounded_up}))", _I)

    def as_int(self) -> Self:
        return self._assign(f"as_int({self.text})", _I)

    def as_float(self) -> Self:
        return self._assign(f"as_float({self.text})", _F)

    def to_float(self) -> Self:
        return self._assign(f"convert_float_rte({self.text})", _F)

    def truncate(self) -> Self:
        return self._assign(f"convert_int_rtz({self.text})", _I)

    def to_flag(self) -> Self:
        return self  # a comparison of scalars is 0 or 1 already


def function_name(opcode: int) -> str:
    """Return the name of the generated OpenCL C function for an elementwise `opcode` other than RANGE.

    Such a function takes and returns the bits of its values, as int.
    """
    if opcode == CANONICALIZE:
        return "canonicalize"
    operator, dtype = OPERATIONS[opcode]
    return f"{operator}_of_{dtype}"


@functools.cache
def prelude() -> str:
    """Return the OpenCL C source that starts every program, with a function for each elementwise operation."""
    parts = ["#pragma OPENCL FP_CONTRACT OFF"]
    for opcode in range(CANONICALIZE + 1):
        if opcode != RANGE:
            define = functools.partial(_evaluate, opcode)
            parts.append(_function(function_name(opcode), functions.operand_types(opcode), define))
    return "\n".join(parts) + "\n"


def library() -> str:
    """Return the OpenCL source of the fixed kernels that all graphs share: matrix products, reductions and lookups."""
    constants = {"SIDE": SIDE, "MICRO": MICRO, "LANES": LANES, "BLOCK": BLOCK}
    constants["MIN_PEAK_BITS"] = functions.MIN_PEAK_BITS
    constants |= {encoding.name: index for index, encoding in enumerate(ENCODINGS)}
    parts = [
        *(f"#define {name} {value}" for name, value in constants.items()),
        _function("from_bfloat16", [_I], functions.from_bfloat16),
        _function("from_float16", [_I], functions.from_float16),
        _function("scale_of", [_I], functions.scale_of),
        _function("gain_of", [_I], functions.gain_of),
        _function("quantize_pair", [_F, _F, _F], functions.quantize_pair),
        _combine(),
        resources.files(__package__).joinpath("kernels.cl").read_text(encoding="ascii"),
    ]
    return prelude() + "\n".join(parts)


def _evaluate(opcode: int, *operands: _Variable) -> _Variable:
    return functions.evaluate(opcode, operands)


def _function(name: str, types: Sequence[DType], define: Callable[..., _Variable]) -> str:
    body: list[str] = []
    parameters = [_Variable(body, f"x{index}", _I) for index in range(len(types))]
    operands = [bits.as_float() if dtype is _F else bits for bits, dtype in zip(parameters, types, strict=True)]
    result = define(*operands)
    declared = ", ".join(f"int {parameter.text}" for parameter in parameters)
    return f"int {name}({declared}) {{ {' '.join(body)} return as_int({result.text}); }}"


def _combine() -> str:
    """Return the function with which reductions and scatters apply an opcode that they know only at run time."""
    opcodes = [OPCODES[operator, dtype] for operator in (Operator.ADD, Operator.MAXIMUM) for dtype in DType]
    cases = " ".join(f"if (opcode == {opcode}) return {function_name(opcode)}(x, y);" for opcode in opcodes)
    return f"int combine(uint opcode, int x, int y) {{ {cases} return 0; }}"


class Chain(NamedTuple):
    """The generated OpenCL kernel of an elementwise instruction: its number of buffer parameters, and its body in C."""

    buffers: int
    body: str

    def source(self, name: str) -> str:
        """Return the OpenCL C source of this kernel as a function called `name`.

        The program must start with `prelude`.
        """
        parameters = "".join(f", global int *b{index}" for index in range(self.buffers))
        return f"kernel void {name}(global const uint *restrict table, uint at{parameters}) {{\n{self.body}\n}}\n"


class KernelLaunch(NamedTuple):
    """One call of an OpenCL kernel within the run of a graph.

    Attributes:
        kernel: A generated elementwise kernel, or the name of a kernel in `kernels.cl`.
        at: The index at which the kernel's arguments start in the graph's table of arguments.
        buffers: The numbers of the buffers that are the kernel's remaining parameters.
        items: The work items that it needs. It tolerates more, so that they can be rounded up to whole groups.
    """

    kernel: Chain | str
    at: int
    buffers: tuple[int, ...]
    items: int


@dataclass(frozen=True)
class Schedule:
    """All that a GPU needs to run one graph, as `render` returns it.

    Attributes:
        launches: The calls of OpenCL kernels, in the order of execution.
        table: The uint32 arguments of all those calls, such as offsets, sizes and strides, in one array.
        layout: The buffers that the executor must supply.
    """

    launches: Sequence[KernelLaunch]
    table: Array
    layout: planner.Layout


def render(graph: Graph, frozen: Mapping[str, Encoding]) -> Schedule:
    """Translate a graph into the OpenCL kernel launches that compute it.

    Args:
        graph: The computation.
        frozen: How each input that never changes is stored, by name.
    """
    renderer = _Renderer()
    # A GPU has little memory and much bandwidth, so weights stay compact and are packed for each product.
    target = planner.Target(cache_weights=False, strip_bytes=_STRIP_BYTES)
    layout = planner.translate(graph, frozen, target, renderer.add)
    return Schedule(renderer.launches, np.array(renderer.table, np.uint32), layout)


class _Renderer:
    """Collects launches. The arguments of each are in the order of its struct in `kernels.cl`."""

    def __init__(self) -> None:
        self.launches: list[KernelLaunch] = []
        self.table: list[int] = []
        self._chains: dict[Chain, Chain] = {}  # so that equal chains share one text in memory

    def add(self, instruction: Instruction) -> None:
        match instruction:
            case Map():
                self._map(instruction)
            case Pack():
                self._pack(instruction)
            case Matmul():
                self._matmul(instruction)
            case Reduce():
                self._reduce(instruction)
            case Gather():
                self._gather(instruction)
            case ScatterAdd():
                self._scatter_add(instruction)

    def _launch(self, kernel: Chain | str, arguments: Sequence[int], places: Sequence[Place], items: int) -> None:
        self.launches.append(KernelLaunch(kernel, len(self.table), tuple(place.slot for place in places), items))
        self.table += arguments

    def _map(self, chain: Map) -> None:
        arguments = [chain.size]
        buffers: dict[int, Place] = {}  # by slot
        variables: dict[int, str] = {}  # by register

        def argument(number: int) -> str:
            arguments.append(number)
            return f"a[{len(arguments) - 1}]"

        def element(place: Place, offset: str) -> str:
            buffers.setdefault(place.slot, place)
            return f"b{list(buffers).index(place.slot)}[{argument(_index(place))} + {offset}]"

        def strided(elements: Elements) -> str:
            (_, outermost_stride), *inner_runs = elements.view.runs()
            position, terms = "i", []
            for length, stride in reversed(inner_runs):
                divisor = argument(length)
                terms.append(f"{position} % {divisor} * {argument(stride)}")
                position += f" / {divisor}"
            terms.append(f"{position} * {argument(outermost_stride)}")
            return element(elements.place, " + ".join(terms))

        lines = ["global const uint *a = table + at;", "uint i = get_global_id(0);", "if (i >= a[0]) return;"]
        for step in chain.steps:
            name = f"v{len(lines)}"
            match step:
                case Load():
                    lines.append(f"int {name} = {strided(step.source)};")
                    variables[step.register] = name
                case Compute():
                    lines.append(f"int {name} = {_call(step.opcode, [variables[each] for each in step.operands])};")
                    variables[step.register] = name
                    if step.result is not None:
                        lines.append(f"{element(step.result, 'i')} = {name};")
                case Store():
                    lines.append(f"{strided(step.target)} = {variables[step.register]};")
        kernel = Chain(len(buffers), "\n".join(lines))
        self._launch(self._chains.setdefault(kernel, kernel), arguments, list(buffers.values()), chain.size)

    def _matrix(self, matrix: Elements) -> list[int]:
        return [_index(matrix.place), *matrix.view.shape, *matrix.view.strides]

    def _pack(self, pack: Pack) -> None:
        batch, rows, depth = pack.matrix.view.shape
        groups = batch * ceil_div(rows, LANES) * ceil_div(depth, BLOCK)
        arguments = [*self._matrix(pack.matrix), pack.matrix.encoding, _index(pack.result)]
        self._launch("pack", arguments, [pack.matrix.place, pack.result], groups * GROUP)

    def _matmul(self, product: Matmul) -> None:
        tile = SIDE * MICRO
        groups = product.batch * ceil_div(product.rows, tile) * ceil_div(product.columns, tile)
        places = [product.left, product.right, product.result]
        arguments = [*map(_index, places), product.rows, product.columns, product.depth, product.row_stride]
        self._launch("matmul", arguments, places, groups * GROUP)

    def _reduce(self, reduction: Reduce) -> None:
        batch, rows, depth = reduction.matrix.view.shape
        spread = min(GROUP, _power_of_two(ceil_div(depth, BLOCK)))
        arguments = [*self._matrix(reduction.matrix), _index(reduction.result), reduction.opcode, spread]
        self._launch("reduce", arguments, [reduction.matrix.place, reduction.result], batch * rows * spread)

    def _lookup(self, rows: Elements, index: Elements, result: Place, length: int) -> list[int]:
        sources = [_index(rows.place), *rows.view.strides, _index(index.place), *index.view.strides]
        return [*sources, _index(result), index.view.size, length, rows.view.shape[1]]

    def _gather(self, gather: Gather) -> None:
        length, width = gather.table.view.shape
        arguments = [*self._lookup(gather.table, gather.index, gather.result, length), gather.table.encoding]
        places = [gather.table.place, gather.index.place, gather.result]
        self._launch("gather", arguments, places, gather.index.view.size * width)

    def _scatter_add(self, scatter: ScatterAdd) -> None:
        _, width = scatter.rows.view.shape
        size = scatter.length * width
        self._launch("clear", [_index(scatter.result), size], [scatter.result], size)
        shares = _power_of_two(min(scatter.length, ceil_div(_SCATTER_ITEMS, width)))
        arguments = self._lookup(scatter.rows, scatter.index, scatter.result, scatter.length)
        arguments += [OPCODES[Operator.ADD, scatter.dtype], shares]
        places = [scatter.rows.place, scatter.index.place, scatter.result]
        self._launch("scatter_add", arguments, places, shares * width)


def _index(place: Place) -> int:
    """Return the index of the 32-bit element at which a place begins in its buffer."""
    return place.offset // 4


def _call(opcode: int, operands: Sequence[str]) -> str:
    if opcode == RANGE:
        return "i"
    return f"{function_name(opcode)}({', '.join(operands)})"


def _power_of_two(least: int) -> int:
    return 1 << (least - 1).bit_length()
