// Checks this device against the known results in exact/vectors.json, as exact/self_test.py does.

import { blake3, bytesToHex } from "../vendor/blake3.js";
import { ARRAYS } from "./interpreter.js";
import { sizeOf } from "./view.js";

/**
 * Run the known graphs, and throw unless every output has its known digest.
 *
 * @param {import("./interpreter.js").Interpreter} interpreter
 * @param {{name: string, graph: any, inputs: any, digests: any}[]} vectors The parsed vectors.json.
 */
export function selfTest(interpreter, vectors) {
  for (const vector of vectors) {
    const outputs = zeroOutputs(vector.graph);
    interpreter.accumulate(vector.graph, decodeInputs(vector), outputs);
    for (const [name, values] of outputs) {
      if (bytesToHex(blake3(new Uint8Array(values.buffer))) !== vector.digests[name]) {
        throw new Error(`This browser fails the arithmetic self-test (${vector.name}: ${name}). Try another browser.`);
      }
    }
  }
}

function decodeInputs({ graph, inputs }) {
  const arrays = new Map();
  for (const { name, dtype } of graph.nodes.filter((node) => node.operator === "input")) {
    const bytes = Uint8Array.from(atob(inputs[name]), (character) => character.charCodeAt(0));
    arrays.set(name, new ARRAYS[dtype](bytes.buffer));
  }
  return arrays;
}

function zeroOutputs({ nodes, outputs }) {
  const arrays = new Map();
  for (const [name, [source, shape]] of Object.entries(outputs)) {
    arrays.set(name, new ARRAYS[nodes[source].dtype](sizeOf(shape)));
  }
  return arrays;
}
