// Reads a `View` of exact/graph.py: a strided selection of a node's elements, as a sequence in row-major order.

const MIN_BULK_COPY = 32; // elements; below it, a loop is faster than `set` and `fill`

export const sizeOf = (shape) => shape.reduce((size, length) => size * length, 1);

export class View {
  #lengths = []; // of the axes, innermost first
  #steps = [];
  #index;
  #scratch;

  /**
   * @param {Float32Array | Int32Array} values The node's elements.
   * @param {number[]} shape
   * @param {number[]} strides In elements.
   * @param {number} offset In elements.
   */
  constructor(values, shape, strides, offset) {
    this.values = values;
    this.shape = shape;
    this.strides = strides;
    this.offset = offset;
    this.size = sizeOf(shape);
    // Merging the axes that continue each other makes the innermost loop of `copy` as long as possible.
    for (let axis = shape.length - 1; axis >= 0; axis--) {
      if (shape[axis] === 1) continue;
      const inner = this.#lengths.length - 1;
      if (inner >= 0 && strides[axis] === this.#lengths[inner] * this.#steps[inner]) {
        this.#lengths[inner] *= shape[axis];
      } else {
        this.#lengths.push(shape[axis]);
        this.#steps.push(strides[axis]);
      }
    }
    if (this.size === 1) {
      this.#lengths.push(1);
      this.#steps.push(1);
    }
    this.#index = this.#lengths.map(() => 0);
  }

  /** Return `count` elements from `start` on. They are read-only, and valid until the next call. */
  read(start, count) {
    if (this.#steps.length === 1 && this.#steps[0] === 1) {
      return this.values.subarray(this.offset + start, this.offset + start + count);
    }
    const SameArray = /** @type {Float32ArrayConstructor | Int32ArrayConstructor} */ (this.values.constructor);
    if (this.#scratch?.length !== count) this.#scratch = new SameArray(count);
    this.copy(start, count, this.#scratch, 0);
    return this.#scratch;
  }

  /** Copy `count` elements from `start` on into `target`, beginning at its element `at`. */
  copy(start, count, target, at) {
    const lengths = this.#lengths;
    const steps = this.#steps;
    const index = this.#index;
    let position = this.offset;
    for (let axis = 0, rest = start; axis < lengths.length; axis++) {
      index[axis] = rest % lengths[axis];
      rest = (rest / lengths[axis]) | 0;
      position += index[axis] * steps[axis];
    }
    for (const end = at + count; at < end; ) {
      const run = Math.min(lengths[0] - index[0], end - at);
      copyRun(this.values, position, steps[0], run, target, at);
      at += run;
      position += run * steps[0];
      index[0] += run;
      for (let axis = 0; axis + 1 < lengths.length && index[axis] === lengths[axis]; axis++) {
        position += steps[axis + 1] - lengths[axis] * steps[axis];
        index[axis] = 0;
        index[axis + 1]++;
      }
    }
  }
}

function copyRun(values, position, step, count, target, at) {
  if (count >= MIN_BULK_COPY && step === 0) {
    target.fill(values[position], at, at + count);
  } else if (count >= MIN_BULK_COPY && step === 1) {
    target.set(values.subarray(position, position + count), at);
  } else {
    for (let i = 0; i < count; i++) target[at + i] = values[position + i * step];
  }
}
