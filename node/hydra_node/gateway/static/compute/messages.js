// The binary messages of the compute socket, as gateway/protocol.py defines them. Numbers are little-endian.

const ASSIGNMENT_OFFSET = Object.freeze({ number: 0, samples: 4, parameterCount: 8, body: 12 });
const RESULT_OFFSET = Object.freeze({ number: 0, seconds: 4, signature: 8, body: 76 });

/**
 * Split an assignment, without copying. `samples` is 0 in an unpaid trial, and `parameters` is empty if unchanged.
 *
 * @param {ArrayBuffer} buffer
 */
export function readAssignment(buffer) {
  const header = new DataView(buffer);
  const parameterCount = header.getUint32(ASSIGNMENT_OFFSET.parameterCount, true);
  const parameters = new Float32Array(buffer, ASSIGNMENT_OFFSET.body, parameterCount);
  return {
    number: header.getUint32(ASSIGNMENT_OFFSET.number, true),
    samples: header.getUint32(ASSIGNMENT_OFFSET.samples, true),
    parameters,
    microBatch: new Uint8Array(buffer, ASSIGNMENT_OFFSET.body + parameters.byteLength),
  };
}

/**
 * Return a result that lacks only its signature.
 *
 * @param {number} number That of the assignment.
 * @param {number} seconds How long the computation took.
 * @param {Float32Array} values The gradient, the trace and the loss.
 */
export function unsignedResult(number, seconds, values) {
  const result = new Uint8Array(RESULT_OFFSET.body + values.byteLength);
  const header = new DataView(result.buffer);
  header.setUint32(RESULT_OFFSET.number, number, true);
  header.setFloat32(RESULT_OFFSET.seconds, seconds, true);
  // Copied as bytes, which keeps the bits of NaN.
  result.set(new Uint8Array(values.buffer, values.byteOffset, values.byteLength), RESULT_OFFSET.body);
  return result;
}

/** Return the part of a result message whose hash the browser signs: the gradient, the trace and the loss. */
export function resultBody(result) {
  return result.subarray(RESULT_OFFSET.body);
}

/** Write the 65 bytes of a signature into the header of a result message. */
export function setSignature(result, signature) {
  result.set(signature, RESULT_OFFSET.signature);
}
