"""Vector code for Numba, which has no vector types of its own.

A function decorated with `kernel` runs once, at compile time. Its arguments are `Register`s, and every operator on
them emits one LLVM instruction. No fast-math flag is set, so LLVM neither reorders nor fuses floating-point
operations. LLVM splits a vector of 16 lanes into whatever the processor has.
"""

import contextlib
import inspect
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal, final

import numpy as np
from llvmlite import ir
from numba.core import cgutils, types
from numba.core.registry import cpu_target
from numba.core.typing.templates import ConcreteTemplate, infer_global
from numba.extending import lower_builtin

from hydra_node.compute.exact.fused.functions import ExactFunction, Expression
from hydra_node.compute.exact.fused.instructions import LANES
from hydra_node.compute.exact.graph import DType

_INT16, _INT32, _INT64 = ir.IntType(16), ir.IntType(32), ir.IntType(64)
FLOATS = ir.VectorType(ir.FloatType(), LANES)
DOUBLES = ir.VectorType(ir.DoubleType(), LANES)
INTS = ir.VectorType(_INT32, LANES)
LONGS = ir.VectorType(_INT64, LANES)
SHORTS = ir.VectorType(_INT16, LANES)
BYTES = ir.VectorType(ir.IntType(8), LANES)
FOUR_INTS = ir.VectorType(_INT32, 4)
WORD = _INT64
VECTOR_TYPES = {DType.FLOAT: FLOATS, DType.INT: INTS}
CHAIN_SIGNATURE = ir.FunctionType(ir.VoidType(), [WORD] * 3)
"""The LLVM type of the elementwise loops that `jit` compiles.

They take a table of operands, a row count and a column count.
"""

AVX512 = "+avx512bw"
"""The processor feature by which `target_has` recognizes AVX-512 with instructions for int16."""
AVX2 = "+avx2"
"""The processor feature by which `target_has` recognizes AVX2, which every processor with AVX-512 has too."""
AMD = "+sse4a"
"""The processor feature by which `target_has` recognizes AMD's processors."""
WEBASSEMBLY = "+simd128"
"""The processor feature by which `target_has` recognizes that the kernels are being compiled for browsers."""

_ARITHMETIC = {"+": "add", "-": "sub", "*": "mul", "/": "div"}
_BITWISE = {"&": "and_", "|": "or_", "^": "xor", "<<": "shl", ">>": "ashr"}

# x86 and WebAssembly have an instruction for `_dot_pairs`: its feature, its name in LLVM, and its lanes.
_PAIR_INSTRUCTIONS = (
    (AVX512, "llvm.x86.avx512.pmaddw.d.512", 16),
    (AVX2, "llvm.x86.avx2.pmadd.wd", 8),
    ("+sse2", "llvm.x86.sse2.pmadd.wd", 4),
    (WEBASSEMBLY, "llvm.wasm.dot", 4),
)


@final
class Register(Expression):
    """A value in LLVM code that is being generated: a SIMD vector, or an int64 that is a count or an address.

    Each operation on it emits an LLVM instruction, and returns the register that holds the result.
    """

    def __init__(self, builder: Any, value: Any) -> None:
        self.builder = builder
        self.value = value

    @property
    def is_float(self) -> bool:
        """Whether the lanes hold floating-point numbers."""
        return self.value.type in (FLOATS, DOUBLES)

    def constant(self, number: float | Sequence[int], of: Any = None) -> Register:
        """Return an LLVM constant with `number` in every lane, or with one number for each lane.

        Its type is that of this register, unless the LLVM type `of` is given.
        """
        of = of or self.value.type
        if of == FLOATS and not isinstance(number, Sequence):
            number = float(np.float32(number))
        lanes = [number] * of.count if isinstance(of, ir.VectorType) and not isinstance(number, Sequence) else number
        return Register(self.builder, ir.Constant(of, lanes))

    def _emit(self, instruction: str, *operands: Any) -> Register:
        return Register(self.builder, getattr(self.builder, instruction)(*operands))

    def _binary(self, symbol: str, other: Register) -> Register:
        if symbol in _ARITHMETIC:
            prefix = "f" if self.is_float else ""
            return self._emit(prefix + _ARITHMETIC[symbol], self.value, other.value)
        if symbol in _BITWISE:
            return self._emit(_BITWISE[symbol], self.value, other.value)
        return self._emit("fcmp_ordered" if self.is_float else "icmp_signed", symbol, self.value, other.value)

    def _select(self, chosen: Register, otherwise: Register) -> Register:
        return self._emit("select", self.value, chosen.value, otherwise.value)

    def __floordiv__(self, divisor: Register | int) -> Register:
        """Divide a count, which is never negative."""
        return self._emit("udiv", self.value, self._like(divisor).value)

    def is_nan(self) -> Register:
        return self._emit("fcmp_unordered", "uno", self.value, self.value)

    def shift_in_zeros(self, count: Register) -> Register:
        return self._emit("lshr", self.value, count.value)

    def floor_divide(self, divisor: Register) -> Register:
        # float64 tells every quotient of two int32 from the next integer.
        quotient = self.convert("sitofp", DOUBLES) / divisor.convert("sitofp", DOUBLES)
        return quotient.apply("floor").convert("fptosi", LONGS).convert("trunc", INTS)

    def as_int(self) -> Register:
        return self.convert("bitcast", INTS)

    def as_float(self) -> Register:
        return self.convert("bitcast", FLOATS)

    def to_float(self) -> Register:
        return self.convert("sitofp", FLOATS)

    def truncate(self) -> Register:
        return self.convert("fptosi", INTS)

    def to_flag(self) -> Register:
        return self.convert("zext", INTS)

    def convert(self, instruction: str, to: Any) -> Register:
        """Emit the LLVM conversion `instruction`, such as "sitofp" or "bitcast", of this value to the type `to`."""
        return self._emit(instruction, self.value, to)

    def apply(self, name: ExactFunction) -> Register:
        suffix = "f32" if self.value.type == FLOATS else "f64"
        return self._call(f"llvm.{name}.v{LANES}{suffix}", self.value.type, self.value)

    def shuffle(self, other: Register, lanes: Sequence[int]) -> Register:
        """Emit a shuffle, whose result has the given `lanes` of the concatenation of this vector and `other`."""
        mask = ir.Constant(ir.VectorType(_INT32, len(lanes)), list(lanes))
        return self._emit("shuffle_vector", self.value, other.value, mask)

    def _pointer(self, offset: int) -> Any:
        """Return the address in this register, plus `offset` bytes, as an LLVM pointer.

        An offset that is added here becomes part of the instruction. A sum of integers takes a register in a loop.
        """
        pointer = self.builder.inttoptr(self.value, ir.PointerType())
        return self.builder.gep(pointer, [_INT64(offset)], source_etype=ir.IntType(8)) if offset else pointer

    def load(self, of: Any, mask: Register | None = None, *, offset: int = 0) -> Register:
        """Emit a load of a value of the LLVM type `of` from `offset` bytes after the address in this register.

        With a `mask`, which needs the type INTS, the memory of the other lanes is not touched.
        """
        pointer = self._pointer(offset)
        if mask is None:
            return Register(self.builder, self.builder.load(pointer, align=1, typ=of))
        return self._call(f"llvm.masked.load.v{LANES}i32.p0", of, pointer, _INT32(4), mask.value, ir.Constant(of, None))

    def store(self, content: Register, mask: Register | None = None, *, offset: int = 0) -> None:
        """Emit a store of `content` to `offset` bytes after the address in this register.

        With a `mask`, which needs the type INTS, the memory of the other lanes is not touched.
        """
        pointer = self._pointer(offset)
        if mask is None:
            self.builder.store(content.value, pointer, align=4)
        else:
            self._call(
                f"llvm.masked.store.v{LANES}i32.p0", ir.VoidType(), content.value, pointer, _INT32(4), mask.value
            )

    def prefetch(self, level: Literal[1, 2], *, offset: int = 0) -> None:
        """Emit a prefetch into the cache of the given `level`, from `offset` bytes after the address in this register.

        An invalid address is ignored.
        """
        reading, locality, data = _INT32(0), _INT32(4 - level), _INT32(1)
        self._call("llvm.prefetch.p0", ir.VoidType(), self._pointer(offset), reading, locality, data)

    def first_lanes(self) -> Register:
        """Return a vector mask whose first n lanes are set, where n is the integer in this register."""
        return self.broadcast() > self.constant(list(range(LANES)), INTS)

    def broadcast(self) -> Register:
        """Return a vector that has the low 32 bits of this integer in every lane."""
        word = self.value if self.value.type == _INT32 else self.builder.trunc(self.value, _INT32)
        first = self._emit("insert_element", self.constant(0, INTS).value, word, _INT32(0))
        return first.shuffle(first, [0] * LANES)

    def load_repeated(self, of: Any, *, offset: int = 0) -> Register:
        """Like `load`, but emit a load of one element into all lanes of the vector type `of`."""
        return self.load(_INT32, offset=offset).broadcast().convert("bitcast", of)

    def first_lane(self) -> Register:
        """Return the first element of this vector."""
        return self._emit("extract_element", self.value, _INT32(0))

    def _call(self, name: str, result: Any, *operands: Any) -> Register:
        signature = ir.FunctionType(result, [operand.type for operand in operands])
        return self._emit("call", cgutils.get_or_insert_function(self.builder.module, signature, name), operands)


class Variable:
    """A mutable variable in generated LLVM code, with which a loop carries a value from one iteration to the next."""

    def __init__(self, initial: Register) -> None:
        self._builder = initial.builder
        self._slot = cgutils.alloca_once_value(initial.builder, initial.value)

    def get(self) -> Register:
        """Emit a read of the variable, and return the register with its value at that point of the generated code."""
        return Register(self._builder, self._builder.load(self._slot))

    def set(self, content: Register) -> None:
        """Emit an assignment of `content` to the variable."""
        self._builder.store(content.value, self._slot)


def stack_vectors(like: Register, count: int) -> Register:
    """Reserve `count` uninitialized vectors on the stack of the function that has `like`, and return their address."""
    slot = cgutils.alloca_once(like.builder, ir.ArrayType(INTS, count))
    slot.align = 4 * LANES
    return Register(like.builder, like.builder.ptrtoint(slot, WORD))


@contextlib.contextmanager
def loop(count: Register, start: Register | int = 0) -> Iterator[Register]:
    """Emit a loop from `start` up to `count`, exclusive.

    The code that the `with` block emits is its body. Yields the index.
    """
    first = start.value if isinstance(start, Register) else _INT64(start)
    with cgutils.for_range(count.builder, count.value, start=first) as state:
        yield Register(count.builder, state.index)


def only_if(condition: Register) -> contextlib.AbstractContextManager[None]:
    """Emit a branch: the code that the `with` block emits runs only if `condition`, an integer comparison, holds."""
    block: contextlib.AbstractContextManager[None] = condition.builder.if_then(condition.value)
    return block


def switch(selector: Register, cases: Sequence[int]) -> Iterator[int]:
    """Emit a switch statement, and yield each of the `cases`.

    The code that the caller emits after receiving a case runs only if `selector` has that value.
    """
    builder = selector.builder
    end = builder.append_basic_block()
    jump = builder.switch(selector.value, end)
    for case in cases:
        block = builder.append_basic_block()
        jump.add_case(_INT64(case), block)
        builder.position_at_end(block)
        yield case
        builder.branch(end)
    builder.position_at_end(end)


def join(parts: Sequence[Register]) -> Register:
    """Emit code that concatenates SIMD vectors of equal type into one. Their number must be a power of two."""
    if len(parts) == 1:
        return parts[0]
    left, right = join(parts[: len(parts) // 2]), join(parts[len(parts) // 2 :])
    return left.shuffle(right, range(2 * left.value.type.count))


def target_has(feature: str) -> bool:
    """Return whether the processor for which Numba compiles has a feature, such as "+avx2"."""
    triple, _, features = cpu_target.target_context.codegen().magic_tuple()
    if feature == "+sse2" and triple.startswith("x86_64"):
        return True  # Numba lists no features for its "generic" processor
    return feature in features.split(",")


def add_pair_products(sums: Sequence[Register], factors: Register, columns: Register) -> list[Register]:
    """Emit the innermost step of a quantized matrix product, which adds two more terms to each of some int32 sums.

    It uses the processor's instruction for dot products of int16 where there is one.

    Args:
        sums: One vector for each row of the product.
        factors: The address of one pair of int16 for each row.
        columns: A pair of int16 in each lane. A lane of a sum grows by the dot product of this pair with its row's.

    Returns:
        The new sums.
    """
    for feature, name, width in _PAIR_INSTRUCTIONS:
        if target_has(feature):
            return [
                total + _dot_pairs(name, width, factors.load_repeated(INTS, offset=4 * row), columns)
                for row, total in enumerate(sums)
            ]
    # ARM has no dot product of int16. It can multiply a vector by one lane of another and add the widened result
    # (SMLAL by element), so the two halves of each pair take turns. Integer sums are the same in any order.
    row_halves = factors.load(ir.VectorType(_INT16, 2 * len(sums)))
    column_halves = columns.convert("bitcast", ir.VectorType(_INT16, 2 * LANES))
    totals = list(sums)
    for half in range(2):
        column = column_halves.shuffle(column_halves, range(half, 2 * LANES, 2)).convert("sext", INTS)
        for row in range(len(totals)):
            factor = row_halves.shuffle(row_halves, [2 * row + half] * LANES).convert("sext", INTS)
            totals[row] += column * factor
    return totals


def dot_pairs(left: Register, right: Register) -> Register:
    """Emit the dot product of the two int16 in each lane of `left` with those of `right`. ARM lacks this."""
    name, width = next((name, width) for feature, name, width in _PAIR_INSTRUCTIONS if target_has(feature))
    return _dot_pairs(name, width, left, right)


def add_pairs(left: Register, right: Register) -> Register:
    """Emit the sums of the two int16 in each lane of `left` with those of `right`."""
    halves = ir.VectorType(_INT16, 2 * LANES)
    return (left.convert("bitcast", halves) + right.convert("bitcast", halves)).as_int()


def _dot_pairs(instruction: str, width: int, left: Register, right: Register) -> Register:
    """Read each lane as two int16, multiply them pairwise, and add the two products, `width` lanes at a time."""
    shorts = ir.VectorType(_INT16, 2 * width)
    parts = []
    for first in range(0, LANES, width):
        pieces = [each.shuffle(each, range(first, first + width)) for each in (left, right)]
        operands = [piece.convert("bitcast", shorts).value for piece in pieces]
        parts.append(left._call(instruction, ir.VectorType(_INT32, width), *operands))
    return join(parts)


def kernel(emit: Callable[..., Register | None], result: Any = types.none) -> Callable[..., Any]:
    """Decorate a function that emits LLVM code from `Register`s, so that Numba code can call it with int64 arguments.

    The function runs at compile time, and its code is inlined at the call. `result` is the Numba type of what it
    returns.
    """
    parameters = [types.int64] * len(inspect.signature(emit).parameters)

    class Template(ConcreteTemplate):  # type: ignore[misc]
        key = emit
        cases = (result(*parameters),)

    def lower(context: Any, builder: Any, _signature: Any, arguments: Sequence[Any]) -> Any:
        returned = emit(*(Register(builder, argument) for argument in arguments))
        return context.get_dummy_value() if returned is None else returned.value

    infer_global(emit, types.Function(Template))
    lower_builtin(emit, *parameters)(lower)
    return emit


def _fetch_and_add(address: Register, amount: Register) -> Register:
    pointer = address.convert("inttoptr", _INT64.as_pointer())
    return address._emit("atomic_rmw", "add", pointer.value, amount.value, "seq_cst")


def _read_atomically(address: Register) -> Register:
    pointer = address.convert("inttoptr", _INT64.as_pointer())
    return Register(address.builder, address.builder.load_atomic(pointer.value, "acquire", 8, typ=_INT64))


def _yield_processor(_unused: Register) -> None:
    is_windows = sys.platform == "win32" and not target_has(WEBASSEMBLY)
    _unused._call("SwitchToThread" if is_windows else "sched_yield", _INT32)


def _call_chain(function: Register, table: Register, rows: Register, columns: Register) -> None:
    if not target_has(WEBASSEMBLY):  # a browser gets no compiled chains
        pointer = function.convert("inttoptr", CHAIN_SIGNATURE.as_pointer())
        function.builder.call(pointer.value, [table.value, rows.value, columns.value])


call_chain = kernel(_call_chain)
fetch_and_add = kernel(_fetch_and_add, types.int64)
read_atomically = kernel(_read_atomically, types.int64)
yield_processor = kernel(_yield_processor)
ints_at = kernel(lambda address: address.convert("inttoptr", _INT32.as_pointer()), types.CPointer(types.int32))
words_at = kernel(lambda address: address.convert("inttoptr", WORD.as_pointer()), types.CPointer(types.int64))
floats_at = kernel(
    lambda address: address.convert("inttoptr", ir.FloatType().as_pointer()), types.CPointer(types.float32)
)
