// The matrix product of exact/reference.py. This file manages the memory of matmul.wat, which describes the layout.

import { BLOCK, LEVELS, MIN_PEAK } from "./constants.js";

const PAGE_BYTES = 1 << 16;
const PANEL_ROWS = 4;
const STRIP_ROWS = 32; // of the left operand, which stay in the processor's cache while the right one passes by

const panelsOf = (rows) => Math.ceil(rows / PANEL_ROWS);
const padded = (depth) => 4 * Math.ceil(depth / 4);
const panelBytes = (depth) => PANEL_ROWS * (2 * padded(depth) + 4 * Math.ceil(depth / BLOCK));

/** Multiplies matrices. Its memory is a stack: quantized frozen weights at the bottom, one product's data on top. */
export class Multiplier {
  #kernels;
  #top = 0;
  #frozen; // for each frozen array, the addresses of the matrices in it that have been quantized

  /**
   * @param {BufferSource} wasm The assembled matmul.wat.
   * @param {Iterable<Float32Array | Int32Array>} frozen Arrays that never change, and so are quantized only once.
   */
  static async create(wasm, frozen) {
    const { instance } = await WebAssembly.instantiate(wasm, { constants: { BLOCK, LEVELS, MIN_PEAK } });
    return new Multiplier(instance.exports, frozen);
  }

  constructor(kernels, frozen) {
    this.#kernels = kernels;
    this.#frozen = new Map(Array.from(frozen, (values) => [values, new Map()]));
  }

  /**
   * Fill `out` (batch, m, n) with the dot products of the rows of two views:
   * `left` (batch, m, k) and `right` (batch, n, k).
   */
  multiply(out, left, right) {
    const [batch, rows, depth] = left.shape;
    const columns = right.shape[1];
    const stride = PANEL_ROWS * panelsOf(columns);
    for (let matrix = 0; matrix < batch; matrix++) {
      const keptLeft = this.#quantizeFrozen(left, matrix);
      const keptRight = this.#quantizeFrozen(right, matrix);
      const kept = this.#top;
      const leftAddress = keptLeft ?? this.#quantize(left, matrix);
      const rightAddress = keptRight ?? this.#quantize(right, matrix);
      const strip = this.#allocateFloats(STRIP_ROWS * stride);
      for (let first = 0; first < rows; first += STRIP_ROWS) {
        const count = Math.min(STRIP_ROWS, rows - first);
        const panels = leftAddress + panelsOf(first) * panelBytes(depth);
        this.#kernels.multiply(
          panels,
          panelsOf(count),
          rightAddress,
          panelsOf(columns),
          padded(depth),
          panelBytes(depth),
          strip.byteOffset,
        );
        for (let row = 0; row < count; row++) {
          out.set(strip.subarray(row * stride, row * stride + columns), (matrix * rows + first + row) * columns);
        }
      }
      this.#top = kept;
    }
  }

  /** Like `#quantize`, but only once for each matrix. Return undefined unless the view is of a frozen array. */
  #quantizeFrozen(view, matrix) {
    const addresses = this.#frozen.get(view.values);
    if (!addresses) return undefined;
    const key = [view.offset + matrix * view.strides[0], view.shape.slice(1), view.strides.slice(1)].join();
    if (!addresses.has(key)) addresses.set(key, this.#quantize(view, matrix));
    return addresses.get(key);
  }

  /** Quantize one matrix of a view onto the stack, and return its address. */
  #quantize(view, matrix) {
    const [, rows, depth] = view.shape;
    const bytes = panelBytes(depth);
    const address = this.#allocate(panelsOf(rows) * bytes);
    const floats = this.#allocateFloats(padded(depth)).fill(0, depth);
    for (let row = 0; row < rows; row++) {
      view.copy((matrix * rows + row) * depth, depth, floats, 0);
      const panel = address + Math.floor(row / PANEL_ROWS) * bytes;
      this.#kernels.quantize(floats.byteOffset, floats.length, panel + 4 * (row % PANEL_ROWS));
    }
    this.#top = floats.byteOffset;
    return address;
  }

  /** The returned array is valid until the next allocation, which may move the memory. */
  #allocateFloats(count) {
    const address = this.#allocate(4 * count);
    return new Float32Array(this.#kernels.memory.buffer, address, count);
  }

  #allocate(bytes) {
    const { memory } = this.#kernels;
    const address = this.#top;
    this.#top += bytes;
    const missing = this.#top - memory.buffer.byteLength;
    if (missing > 0) memory.grow(Math.ceil(missing / PAGE_BYTES));
    return address;
  }
}
