// The elementwise operators of exact/reference.py.
//
// JavaScript computes in float64. That is so much wider than float32 that one addition, multiplication, division or
// square root, followed by rounding, gives the correctly rounded float32 result. `fround` rounds, and so does a store
// into a Float32Array. A store into an Int32Array wraps around, and turns NaN and the infinities into zero.

import * as c from "./constants.js";

const { fround } = Math;
const asFloat = new Float32Array(1);
const asBits = new Int32Array(asFloat.buffer);

function toBits(value) {
  asFloat[0] = value;
  return asBits[0];
}

function fromBits(bits) {
  asBits[0] = bits;
  return asFloat[0];
}

const clamp = (value, low, high) => Math.min(Math.max(value, low), high);
const minimum = (left, right) => (left < right || Number.isNaN(left) ? left : right);
export const maximum = (left, right) => (left > right || Number.isNaN(left) ? left : right);

/** Round to the nearest integer, and a tie to the even one. `Math.round` rounds ties up. */
function round(value) {
  const nearest = Math.round(value);
  return nearest - value === 0.5 && nearest % 2 !== 0 ? nearest - 1 : nearest;
}

function polynomial(value, coefficients) {
  let result = coefficients[0];
  for (let i = 1; i < coefficients.length; i++) result = fround(fround(result * value) + coefficients[i]);
  return result;
}

/** Subtract `multiple` times a constant that is given as a sum of parts. */
function subtractMultiple(value, multiple, parts) {
  for (let i = 0; i < parts.length; i++) value = fround(value - fround(multiple * parts[i]));
  return value;
}

function exp(value) {
  if (value < c.EXP_MIN) return 0;
  if (value > c.EXP_MAX) return Infinity;
  const exponent = round(fround(value * c.LOG2_E));
  const remainder = subtractMultiple(value, exponent, c.LN2);
  return polynomial(remainder, c.EXP_SERIES) * fromBits((exponent + 127) << 23);
}

function log(value) {
  if (value === 0) return -Infinity;
  if (value === Infinity) return Infinity;
  if (!(value > 0)) return NaN;
  const shift = value < c.MIN_NORMAL ? c.SUBNORMAL_SHIFT : 0;
  const bits = toBits(value * (1 << shift)) - c.SQRT_HALF_BITS;
  const exponent = (bits >> 23) - shift;
  const mantissa = fromBits((bits & 0x7fffff) + c.SQRT_HALF_BITS);
  const ratio = fround(fround(mantissa - 1) / fround(mantissa + 1));
  const series = fround(polynomial(fround(ratio * ratio), c.LOG_SERIES) * ratio);
  return fround(series + fround(exponent * c.LN2[1])) + fround(exponent * c.LN2[0]);
}

/** Return sin(value + phase * pi). */
function sine(value, phase) {
  const halfTurns = round(fround(fround(value * c.INVERSE_PI) + phase));
  const reduced = subtractMultiple(value, fround(halfTurns - phase), c.PI);
  const angle = clamp(reduced, -c.MAX_ANGLE, c.MAX_ANGLE);
  const result = polynomial(fround(angle * angle), c.SIN_SERIES) * angle;
  const turns = halfTurns * 0.5;
  return turns === Math.floor(turns) ? result : -result;
}

// Each operator has a loop of its own, because a shared one that calls back for each element is several times slower.
const SHARED = {
  copy(out, a) {
    out.set(a);
  },
  add(out, a, b) {
    for (let i = 0; i < out.length; i++) out[i] = a[i] + b[i];
  },
  subtract(out, a, b) {
    for (let i = 0; i < out.length; i++) out[i] = a[i] - b[i];
  },
  maximum(out, a, b) {
    for (let i = 0; i < out.length; i++) out[i] = maximum(a[i], b[i]);
  },
  minimum(out, a, b) {
    for (let i = 0; i < out.length; i++) out[i] = minimum(a[i], b[i]);
  },
  where(out, condition, a, b) {
    for (let i = 0; i < out.length; i++) out[i] = condition[i] !== 0 ? a[i] : b[i];
  },
};

/** The operators by the type of their result. Each fills `out` from arrays of the same length. */
export const ELEMENTWISE = {
  float32: {
    ...SHARED,
    multiply(out, a, b) {
      for (let i = 0; i < out.length; i++) out[i] = a[i] * b[i];
    },
    divide(out, a, b) {
      for (let i = 0; i < out.length; i++) out[i] = a[i] / b[i];
    },
    sqrt(out, a) {
      for (let i = 0; i < out.length; i++) out[i] = Math.sqrt(a[i]);
    },
    exp(out, a) {
      for (let i = 0; i < out.length; i++) out[i] = exp(a[i]);
    },
    log(out, a) {
      for (let i = 0; i < out.length; i++) out[i] = log(a[i]);
    },
    sin(out, a) {
      for (let i = 0; i < out.length; i++) out[i] = sine(a[i], 0);
    },
    cos(out, a) {
      for (let i = 0; i < out.length; i++) out[i] = sine(a[i], 0.5);
    },
    floor(out, a) {
      for (let i = 0; i < out.length; i++) out[i] = Math.floor(a[i]);
    },
    round(out, a) {
      for (let i = 0; i < out.length; i++) out[i] = round(a[i]);
    },
    to_float(out, a) {
      out.set(a);
    },
  },
  int32: {
    ...SHARED,
    multiply(out, a, b) {
      for (let i = 0; i < out.length; i++) out[i] = Math.imul(a[i], b[i]);
    },
    divide(out, a, b) {
      for (let i = 0; i < out.length; i++) out[i] = Math.floor(a[i] / b[i]);
    },
    less(out, a, b) {
      for (let i = 0; i < out.length; i++) out[i] = Number(a[i] < b[i]);
    },
    less_equal(out, a, b) {
      for (let i = 0; i < out.length; i++) out[i] = Number(a[i] <= b[i]);
    },
    equal(out, a, b) {
      for (let i = 0; i < out.length; i++) out[i] = Number(a[i] === b[i]);
    },
    to_int(out, a) {
      for (let i = 0; i < out.length; i++) out[i] = clamp(a[i], -(2 ** 31), c.MAX_INT_AS_FLOAT);
    },
    and(out, a, b) {
      for (let i = 0; i < out.length; i++) out[i] = a[i] & b[i];
    },
    or(out, a, b) {
      for (let i = 0; i < out.length; i++) out[i] = a[i] | b[i];
    },
    xor(out, a, b) {
      for (let i = 0; i < out.length; i++) out[i] = a[i] ^ b[i];
    },
    shift_right(out, a, b) {
      for (let i = 0; i < out.length; i++) out[i] = a[i] >>> b[i];
    },
  },
};
