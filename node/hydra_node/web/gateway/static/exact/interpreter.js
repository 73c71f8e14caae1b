// Runs the graphs of exact/graph.py, with the same bits as exact/reference.py. The gateway has validated them.

import { BLOCK, NAN_BITS, VERSION } from "./constants.js";
import { ELEMENTWISE, maximum } from "./elementwise.js";
import { Multiplier } from "./matmul.js";
import { sizeOf, View } from "./view.js";

export const ARRAYS = { float32: Float32Array, int32: Int32Array };
const CHUNK = 4096; // elements that are read at a time, so that a strided operand is never copied whole

export class Interpreter {
  #multiplier;
  #frozen;

  /**
   * @param {BufferSource} wasm The assembled matmul.wat.
   * @param {Map<string, Float32Array | Int32Array>} frozen Inputs that are the same in every run, by name.
   */
  static async create(wasm, frozen = new Map()) {
    return new Interpreter(await Multiplier.create(wasm, frozen.values()), frozen);
  }

  constructor(multiplier, frozen) {
    this.#multiplier = multiplier;
    this.#frozen = frozen;
  }

  /**
   * Run a graph and add each output to its total.
   *
   * @param {{version: number, nodes: any[], outputs: Record<string, any>}} graph The parsed result of `Graph.to_bytes`.
   * @param {Map<string, Float32Array | Int32Array>} inputs The inputs that are not frozen, in row-major order.
   * @param {Map<string, Float32Array | Int32Array>} totals An array for each output, which is changed in place.
   */
  accumulate(graph, inputs, totals) {
    if (graph.version !== VERSION)
      throw new Error(`The job needs version ${graph.version} of the arithmetic. Reload the page.`);
    const lastReaders = findLastReaders(graph);
    const results = new Map();
    const open = ([source, shape, strides, offset]) => new View(results.get(source), shape, strides, offset);
    graph.nodes.forEach((node, index) => {
      const operands = node.operands ?? [];
      if (node.operator === "input") {
        results.set(index, this.#frozen.get(node.name) ?? inputs.get(node.name));
      } else {
        results.set(index, this.#compute(node, operands.map(open)));
      }
      for (const source of [index, ...operands.map(([each]) => each)]) {
        if (lastReaders[source] === index) results.delete(source);
      }
    });
    for (const [name, view] of Object.entries(graph.outputs)) addOutput(totals.get(name), open(view));
  }

  #compute({ operator, dtype, shape, value = 0 }, operands) {
    const out = new ARRAYS[dtype](sizeOf(shape));
    switch (operator) {
      case "constant":
        new Int32Array(out.buffer).fill(value);
        break;
      case "range":
        for (let i = 0; i < out.length; i++) out[i] = i;
        break;
      case "sum":
        reduce(out, operands[0], dtype === "float32" ? sumFloats : sumIntegers);
        break;
      case "max":
        reduce(out, operands[0], largest);
        break;
      case "matmul":
        this.#multiplier.multiply(out, ...operands);
        break;
      case "concat":
        concat(out, operands, sizeOf(shape.slice(0, value)));
        break;
      case "gather":
        gather(out, ...operands);
        break;
      case "scatter_add":
        scatterAdd(out, ...operands);
        break;
      default:
        map(out, operands, ELEMENTWISE[dtype][operator]);
    }
    return out;
  }
}

/** Return, for each node, the index of the node after which its result can be freed. */
function findLastReaders({ nodes, outputs }) {
  const lastReaders = nodes.map((_, index) => index);
  nodes.forEach(({ operands = [] }, index) => {
    for (const [source] of operands) lastReaders[source] = index;
  });
  for (const [source] of Object.values(outputs)) lastReaders[source] = nodes.length;
  return lastReaders;
}

function map(out, operands, kernel) {
  for (let start = 0; start < out.length; start += CHUNK) {
    const count = Math.min(CHUNK, out.length - start);
    kernel(out.subarray(start, start + count), ...operands.map((view) => view.read(start, count)));
  }
}

function addOutput(total, view) {
  const whole = new View(total, [total.length], [1], 0);
  map(total, [whole, view], ELEMENTWISE.float32.add); // the same function serves integers
  const bits = new Int32Array(total.buffer, total.byteOffset, total.length);
  for (let i = 0; i < total.length; i++) {
    if (Number.isNaN(total[i])) bits[i] = NAN_BITS;
  }
}

/** Combine the last axis of a view, with a function of an array and a range in it. */
function reduce(out, view, combine) {
  const depth = view.shape[2];
  const rowsPerChunk = Math.ceil(CHUNK / depth);
  for (let first = 0; first < out.length; first += rowsPerChunk) {
    const rows = Math.min(rowsPerChunk, out.length - first);
    const values = view.read(first * depth, rows * depth);
    for (let row = 0; row < rows; row++) out[first + row] = combine(values, row * depth, (row + 1) * depth);
  }
}

function sumFloats(values, start, end) {
  let total = -0; // the only number that changes nothing when added, not even the sign of a zero
  for (let block = start; block < end; block += BLOCK) {
    const blockEnd = Math.min(block + BLOCK, end);
    let sum = values[block];
    for (let i = block + 1; i < blockEnd; i++) sum = Math.fround(sum + values[i]);
    total = Math.fround(total + sum);
  }
  return total;
}

// Blocks do not change the results of the next two functions.
function sumIntegers(values, start, end) {
  let total = 0;
  for (let i = start; i < end; i++) total = (total + values[i]) | 0;
  return total;
}

function largest(values, start, end) {
  let result = values[start];
  for (let i = start + 1; i < end; i++) result = maximum(result, values[i]);
  return result;
}

/** Join views along an axis, before which the result has `rows` elements. */
function concat(out, parts, rows) {
  const width = out.length / rows;
  let column = 0;
  for (const part of parts) {
    const count = part.size / rows;
    for (let row = 0; row < rows; row++) part.copy(row * count, count, out, row * width + column);
    column += count;
  }
}

function gather(out, table, index) {
  const [length, width] = table.shape;
  index.read(0, index.size).forEach((source, row) => {
    if (source >= 0 && source < length) table.copy(source * width, width, out, row * width);
  });
}

function scatterAdd(out, rows, index) {
  const width = rows.shape[1];
  index.read(0, index.size).forEach((target, row) => {
    if (target < 0 || target * width >= out.length) return;
    const values = rows.read(row * width, width);
    for (let i = 0; i < width; i++) out[target * width + i] += values[i];
  });
}
