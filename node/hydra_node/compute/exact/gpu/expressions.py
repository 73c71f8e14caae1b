"""Write the elementwise operations of `fused.functions` as functions in C, which every GPU's dialect can compile."""

import functools
from collections.abc import Callable, Sequence
from typing import Self, final

import numpy as np

from hydra_node.compute.exact.fused import functions
from hydra_node.compute.exact.fused.instructions import CANONICALIZE, OPCODES, OPERATIONS
from hydra_node.compute.exact.graph import DType, Operator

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
        left, right = f"(int64){self.text}", f"(int64){divisor.text}"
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
    """Return the name of the C function for an elementwise `opcode` other than RANGE.

    Such a function takes and returns the bits of its values, as int.
    """
    if opcode == CANONICALIZE:
        return "canonicalize"
    operator, dtype = OPERATIONS[opcode]
    return f"{operator}_of_{dtype}"


@functools.cache
def definitions() -> str:
    """Return the C source of a function for each elementwise operation, and of those that widen and quantize."""
    parts = [
        f"#define MIN_PEAK_BITS {functions.MIN_PEAK_BITS}",
        _function("from_bfloat16", [_I], functions.from_bfloat16),
        _function("from_float16", [_I], functions.from_float16),
        _function("from_block8", [_I, _I], functions.from_block8),
        _function("from_block4", [_I, _I], functions.from_block4),
        _function("scale_of", [_I], functions.scale_of),
        _function("gain_of", [_I], functions.gain_of),
        _function("quantize_pair", [_F, _F, _F], functions.quantize_pair),
    ]
    for opcode in range(CANONICALIZE + 1):
        if opcode != OPCODES[Operator.RANGE, _I]:
            define = functools.partial(_evaluate, opcode)
            parts.append(_function(function_name(opcode), functions.operand_types(opcode), define))
    return "\n".join(parts) + "\n"


def _evaluate(opcode: int, *operands: _Variable) -> _Variable:
    return functions.evaluate(opcode, operands)


def _function(name: str, types: Sequence[DType], define: Callable[..., _Variable]) -> str:
    body: list[str] = []
    parameters = [_Variable(body, f"x{index}", _I) for index in range(len(types))]
    operands = [bits.as_float() if dtype is _F else bits for bits, dtype in zip(parameters, types, strict=True)]
    result = define(*operands)
    declared = ", ".join(f"int {parameter.text}" for parameter in parameters)
    return f"FUNCTION int {name}({declared}) {{ {' '.join(body)} return as_int({result.text}); }}"
