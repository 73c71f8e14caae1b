// The numbers of exact/constants.py, which explains them, rounded to float32.

const factorial = (number) => (number < 2 ? 1 : number * factorial(number - 1));

export const VERSION = 1;

export const BLOCK = 64;
export const LEVELS = 2047;
export const MIN_PEAK = 2 ** -100;

export const EXP_MIN = -87;
export const EXP_MAX = 88;
export const LOG2_E = Math.fround(Math.LOG2E);
export const LN2 = Float32Array.of(0.693359375, -0.00021219444005469057);
export const EXP_SERIES = Float32Array.from([6, 5, 4, 3, 2, 1, 0], (power) => 1 / factorial(power));

export const MIN_NORMAL = Math.fround(2 ** -126);
export const SUBNORMAL_SHIFT = 24;
export const SQRT_HALF_BITS = 0x3f3504f3;
export const LOG_SERIES = Float32Array.from([9, 7, 5, 3, 1], (power) => 2 / power);

export const INVERSE_PI = Math.fround(0.3183098861837907);
export const PI = Float32Array.of(3.140625, 0.0009670257568359375, 6.278329573009662e-7);
export const SIN_SERIES = Float32Array.from([11, 9, 7, 5, 3, 1], (power) => (-1) ** (power >> 1) / factorial(power));
export const MAX_ANGLE = 1.625;

export const MAX_INT_AS_FLOAT = 2147483520;
export const NAN_BITS = 0x7fc00000;
