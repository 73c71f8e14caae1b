// Downloads a job's program, as gateway/download.py describes it, and computes the gradients of its micro-batches.

import { ARRAYS, Interpreter } from "./exact/interpreter.js";
import { selfTest } from "./exact/self_test.js";
import { sizeOf } from "./exact/view.js";
import { createStore, delMany, get, keys, set } from "./vendor/idb-keyval.js";
import { sha256 } from "./vendor/viem.js";

const TRACE_SIZE = 8; // as in exact/execution_trace.py

/**
 * Check this device's arithmetic, and then download a job's program or read it from the cache.
 *
 * @param {{contents: object[]}} summary `Download.summary`.
 * @param {string} base The URL prefix of `Download.parts`.
 * @param {(loadedBytes: number) => void} onProgress Counts up to `summary.download_bytes`, including cached parts.
 * @returns {Promise<{gradient: Function}>} Rejects if the self-test fails, or a download fails or is corrupt.
 */
export async function loadEngine(summary, base, onProgress = () => {}) {
  const files = new Files(base, onProgress);
  const contents = await files.readJson(summary.contents);
  const wasm = await (await fetch(new URL("./vendor/matmul.wasm", import.meta.url))).arrayBuffer();
  selfTest(await Interpreter.create(wasm), await files.readJson(contents.vectors));

  const tensors = Object.entries(contents.frozen);
  await files.keepOnly([
    summary.contents,
    contents.vectors,
    ...Object.values(contents.graphs),
    ...tensors.map(([, each]) => each.file),
  ]);
  const graphs = new Map();
  for (const [bucket, file] of Object.entries(contents.graphs)) graphs.set(Number(bucket), await files.readJson(file));
  const frozen = new Map();
  for (const [name, { dtype, file }] of tensors) frozen.set(name, new ARRAYS[dtype]((await files.read(file)).buffer));
  const interpreter = await Interpreter.create(wasm, frozen);

  return {
    /**
     * Return a micro-batch's flat gradient, followed by its execution trace and its loss.
     *
     * @param {Float32Array} parameters The flat trainable weights.
     * @param {Uint8Array} encoded The result of `protocol.encode_micro_batch`.
     */
    async gradient(parameters, encoded) {
      const { bucket, inputs } = decodeMicroBatch(await gunzip(encoded));
      const result = new Float32Array(parameters.length + TRACE_SIZE + 1);
      const totals = new Map([
        ["trace", result.subarray(parameters.length, -1)],
        ["loss", result.subarray(-1)],
      ]);
      let start = 0;
      for (const [name, size] of contents.parameters) {
        inputs.set(`state/${name}`, parameters.subarray(start, start + size));
        totals.set(`gradient/${name}`, result.subarray(start, start + size));
        start += size;
      }
      interpreter.accumulate(graphs.get(bucket), inputs, totals);
      return result;
    },
  };
}

function decodeMicroBatch(bytes) {
  let start = 4 + new DataView(bytes.buffer).getUint32(0, true);
  const { bucket, tensors } = JSON.parse(new TextDecoder().decode(bytes.subarray(4, start)));
  const inputs = new Map();
  for (const [name, dtype, shape] of tensors) {
    const end = start + 4 * sizeOf(shape);
    inputs.set(name, new ARRAYS[dtype](bytes.buffer.slice(start, end)));
    start = end;
  }
  return { bucket, inputs };
}

/** Reads files, each a list of parts that are named by their SHA-256, from IndexedDB or else from the gateway. */
class Files {
  #store = createStore("hydra-engine", "files");
  #loaded = 0;
  #base;
  #onProgress;

  constructor(base, onProgress) {
    this.#base = base;
    this.#onProgress = onProgress;
  }

  async read(parts) {
    const bytes = new Uint8Array(parts.reduce((size, part) => size + part.size, 0));
    let start = 0;
    for (const part of parts) {
      bytes.set(await this.#readPart(part), start);
      start += part.size;
      this.#loaded += part.size;
      this.#onProgress(this.#loaded);
    }
    return bytes;
  }

  async readJson(parts) {
    return JSON.parse(new TextDecoder().decode(await gunzip(await this.read(parts))));
  }

  /** Remove everything but these files from the cache. */
  async keepOnly(files) {
    const wanted = new Set(files.flat().map((part) => part.name));
    await cached(async () => {
      const stored = await keys(this.#store);
      await delMany(
        stored.filter((name) => !wanted.has(name)),
        this.#store,
      );
    });
  }

  async #readPart({ name }) {
    const stored = await cached(() => get(name, this.#store));
    if (isIntact(name, stored)) return stored;
    const response = await fetch(this.#base + name, { cache: "no-store" }); // IndexedDB already keeps a copy
    if (!response.ok) throw new Error(`The gateway did not send a model file (HTTP ${response.status}). Try again.`);
    const bytes = new Uint8Array(await response.arrayBuffer());
    if (!isIntact(name, bytes)) throw new Error("A model file arrived damaged. Try again.");
    await cached(() => set(name, bytes, this.#store));
    return bytes;
  }
}

function isIntact(name, bytes) {
  return bytes instanceof Uint8Array && sha256(bytes) === `0x${name}`;
}

// Private windows and full disks refuse storage, which only costs a download next time.
async function cached(operation) {
  try {
    return await operation();
  } catch (error) {
    console.warn("The model cache is unavailable:", error);
  }
}

async function gunzip(bytes) {
  // Not through a Blob, which would be copied to the browser's main process.
  const stream = new Response(bytes).body.pipeThrough(new DecompressionStream("gzip"));
  return new Uint8Array(await new Response(stream).arrayBuffer());
}
