// Downloads a job's model, as gateway/compute/download.py has prepared it, and computes the gradients of micro-batches.

import { Files, gunzip } from "./exact/files.js";
import { Machine } from "./exact/machine.js";
import { blake3, bytesToHex } from "./vendor/blake3.js";
import { t } from "./words.js";

/**
 * Check this device's arithmetic, and then download a job's program or read it from the cache. Call it in a Web Worker.
 *
 * @param {{contents: object[]}} summary `Download.summary`.
 * @param {string} base The URL prefix of `Download.parts`.
 * @param {(loadedBytes: number, fetchedBytes: number) => void} onProgress Gets two totals since the start of this
 *   call: all bytes, which end at `summary.download_bytes`, and those that came from the network.
 * @param {HeadersInit} headers What a host's page needs to see in a request for a part.
 * @returns {Promise<{threads: number, gradient: Function}>} Rejects if the self-test or a download fails. In the second
 *   case, the error is `retryable`.
 */
export async function loadEngine(summary, base, onProgress = () => {}, headers = {}) {
  const files = new Files(base, onProgress, headers);
  const { workspaces, checks, job } = await files.readJson(summary.contents);
  const images = [...checks, job].map((each) => each.image);
  const parts = images.flatMap((image) => image.files).flatMap(([, file]) => file);
  await files.keepOnly([...summary.contents, ...parts]);

  // The self-test runs in the very memory and threads that will do the work.
  const machine = await Machine.start(Math.max(...images.map((image) => image.size)), workspaces);
  try {
    for (const check of checks) await runCheck(machine, check, files);
    await machine.load(job.image, files);
  } catch (error) {
    machine.stop();
    throw error;
  }

  let latest = Promise.resolve(null);
  return {
    threads: machine.threads,

    /**
     * Return a micro-batch's flat gradient, followed by its execution trace and its loss, in a new Float32Array.
     *
     * Calls take turns, because they share the memory. After one has failed, all later ones fail too.
     *
     * @param {Float32Array} parameters The flat trainable weights.
     * @param {Uint8Array} encoded The result of `protocol.encode_micro_batch`.
     */
    async gradient(parameters, encoded) {
      latest = latest.then(() => computeGradient(machine, job, parameters, encoded));
      return latest;
    },
  };
}

async function runCheck(machine, check, files) {
  await machine.load(check.image, files);
  await machine.run(check.routine, Object.values(check.outputs));
  for (const [name, span] of Object.entries(check.outputs)) {
    if (bytesToHex(blake3(machine.bytes(span))) !== check.digests[name]) {
      const test = `${check.name}: ${name}`;
      throw new Error(t("This browser fails the arithmetic self-test ({test}). Try another browser.", { test }));
    }
  }
}

// Numbers are copied as bytes throughout, because JavaScript may change the bits of a NaN.
async function computeGradient(machine, job, parameters, encoded) {
  const { bucket, tensors } = decodeMicroBatch(await gunzip(encoded));
  const mismatch = () => new Error(t("The gateway sent work that does not match its model. Reload the page."));
  const write = (span, bytes) => {
    // Anything shorter would leave values of the previous micro-batch in place.
    if (bytes?.length !== span.size) throw mismatch();
    machine.bytes(span).set(bytes);
  };

  if (!Object.hasOwn(job.buckets, bucket)) throw mismatch();
  const { routine, inputs } = job.buckets[bucket];
  write(job.parameters, new Uint8Array(parameters.buffer, parameters.byteOffset, parameters.byteLength));
  for (const [name, span] of Object.entries(inputs)) write(span, tensors.get(name));
  await machine.run(routine, [job.result]);
  return new Float32Array(machine.bytes(job.result).slice().buffer);
}

function decodeMicroBatch(bytes) {
  let start = 4 + new DataView(bytes.buffer).getUint32(0, true);
  const header = JSON.parse(new TextDecoder().decode(bytes.subarray(4, start)));
  const tensors = new Map();
  for (const [name, , shape] of header.tensors) {
    const end = start + 4 * shape.reduce((size, length) => size * length, 1);
    tensors.set(name, bytes.subarray(start, end));
    start = end;
  }
  return { bucket: header.bucket, tensors };
}
