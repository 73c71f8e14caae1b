"""The constants that define exact arithmetic, which all executors share.

Each is rounded to float32 where it is used.
"""

import math

BLOCK = 64
"""The number of consecutive elements that exact arithmetic treats as one block.

A sum first adds the terms within each block, and then the blocks' totals. A matrix product rounds each block of a row
to integers with one common scale.
"""
LEVELS = 2047
"""The largest magnitude of the integers to which a matrix product rounds its operands (12 bits with the sign).

It fits int16, and float16 and TF32 hold every integer up to it.
"""
MIN_PEAK = float.fromhex("0x1p-100")
"""The lower limit on the largest magnitude in a block of a matrix row, when that block is rounded to integers.

The block is multiplied by LEVELS divided by that magnitude. The limit keeps this factor finite for a block of zeros.
"""

EXP_MIN = -87.0
"""The argument below which `exp` returns zero, rather than a subnormal number."""
EXP_MAX = 88.0
"""The argument above which `exp` returns infinity."""
LOG2_E = 1.4426950408889634
LN2 = (0.693359375, -0.00021219444005469057)
"""ln 2 as the sum of two floats, with which `exp` and `log` reduce their arguments without losing precision.

The first part has so few bits that its product with an exponent is exact (Cody and Waite 1980).
"""
EXP_SERIES = tuple(1 / math.factorial(power) for power in range(6, -1, -1))
"""The coefficients of the Taylor polynomial with which `exp` approximates e^r for a small r, highest power first."""

MIN_NORMAL = float.fromhex("0x1p-126")
SUBNORMAL_SHIFT = 24
"""The power of two by which `log` first multiplies a subnormal number, to make it a normal one."""
SQRT_HALF_BITS = 0x3F3504F3
LOG_SERIES = tuple(2 / power for power in range(9, 0, -2))
"""The coefficients of the polynomial P with which `log` approximates ln((1 + z) / (1 - z)) as z * P(z^2).

The highest power comes first.
"""

INVERSE_PI = 0.3183098861837907
PI = (3.140625, 0.0009670257568359375, 6.278329573009662e-07)
"""Pi as the sum of three floats, with which `sin` and `cos` subtract multiples of pi without losing precision."""
SIN_SERIES = tuple((-1) ** (power // 2) / math.factorial(power) for power in range(11, 0, -2))
"""The coefficients of the Taylor polynomial P that approximates sin(r) as r * P(r^2), highest power first."""
MAX_ANGLE = 1.625
"""The limit to which `sin` and `cos` clamp an angle after subtracting the nearest multiple of pi.

The angle exceeds pi / 2 only when the argument is too large to be reduced accurately.
"""

MAX_INT_AS_FLOAT = 2147483520.0
"""The largest float32 that int32 holds."""
NAN_BITS = 0x7FC00000
"""The bits to which every NaN in a graph's output is set.

IEEE 754 lets processors choose the bits of a computed NaN.
"""

CODE_BLOCK = 32
"""The number of consecutive elements that share a scale in a frozen weight of 8 or 4 bits. See `weights`."""
SCALE_BYTES = 2
"""The size of that scale, a bfloat16, which precedes its block's codes."""
ZERO_OF_8_BITS = 128
"""The code of 8 bits that stands for zero. A code's level is its difference from this one."""
ZERO_OF_4_BITS = 7
"""The code of 4 bits that stands for zero."""
LEVEL_SLOPE = 128
"""A code of 4 bits has the level t (t^2 + LEVEL_SLOPE), where t is its difference from ZERO_OF_4_BITS.

Like the 16 levels of least error for a normal distribution, these lie closer together near zero. Unlike those, they
need no table, which not every processor can read with vectors.
"""
