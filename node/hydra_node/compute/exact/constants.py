"""The numbers that define the arithmetic. Each is rounded to float32 where it is used."""

import math

BLOCK = 64
"""Terms of a sum or a dot product that are combined first, and that share a scale in a matrix product."""
LEVELS = 2047
"""The largest quantized magnitude. It fits int16, and float16 and TF32 hold every integer up to it."""
MIN_PEAK = float.fromhex("0x1p-100")
"""Smaller blocks are quantized as if this were their largest element, so that their gain stays finite."""

EXP_MIN = -87.0
"""Below it, `exp` is zero rather than subnormal."""
EXP_MAX = 88.0
"""Above it, `exp` is infinite."""
LOG2_E = 1.4426950408889634
LN2 = (0.693359375, -0.00021219444005469057)
"""ln 2 as a sum. The first part is so short that its product with an exponent is exact (Cody and Waite 1980)."""
EXP_SERIES = tuple(1 / math.factorial(power) for power in range(6, -1, -1))
"""The Taylor series of e^r, highest power first."""

MIN_NORMAL = float.fromhex("0x1p-126")
SUBNORMAL_SHIFT = 24
"""`log` first multiplies a subnormal number by two to this power."""
SQRT_HALF_BITS = 0x3F3504F3
LOG_SERIES = tuple(2 / power for power in range(9, 0, -2))
"""The series of ln((1 + z) / (1 - z)) / z in z^2, highest power first."""

INVERSE_PI = 0.3183098861837907
PI = (3.140625, 0.0009670257568359375, 6.278329573009662e-07)
"""Pi as a sum, like `LN2`."""
SIN_SERIES = tuple((-1) ** (power // 2) / math.factorial(power) for power in range(11, 0, -2))
"""The Taylor series of sin(r) / r in r^2, highest power first."""
MAX_ANGLE = 1.625
"""The limit on a reduced angle, which exceeds pi / 2 when the argument is too large to reduce accurately."""

MAX_INT_AS_FLOAT = 2147483520.0
"""The largest float32 that int32 holds."""
NAN_BITS = 0x7FC00000
"""The only NaN that leaves a graph. IEEE 754 lets processors choose the bits of a computed one."""
