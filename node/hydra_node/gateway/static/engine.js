// Computes gradients with onnxruntime-web (WebAssembly, one thread) from the output of gateway/graph.py.

import { InferenceSession, Tensor, bytesToHex, createStore, delMany, env, get, keys, set, sha256 } from "./vendor/ort.js";

const ARRAYS = { float32: Float32Array, int64: BigInt64Array };

/**
 * Download the runtime and a job's model, or read them from the cache, and prepare them.
 *
 * @param {object} manifest `GradientGraph.manifest`.
 * @param {string} base The URL prefix of `GradientGraph.files`.
 * @param {(loadedBytes: number) => void} onProgress Counts up to `manifest.download_bytes`, including cached files.
 * @returns {Promise<{gradient: Function, release: Function}>} Rejects if a download fails or is corrupt.
 */
export async function loadEngine(manifest, base, onProgress = () => {}) {
  const wanted = new Set([...manifest.runtime, ...manifest.model].map((part) => part.name));
  const store = createStore("hydra-engine", "files");
  await cached(async () => delMany((await keys(store)).filter((name) => !wanted.has(name)), store));

  let loaded = 0;
  async function load(part) {
    let bytes = await cached(() => get(part.name, store));
    if (!isIntact(part, bytes)) {
      bytes = await download(base + part.name, part.bytes, (count) => onProgress(loaded + count));
      if (!isIntact(part, bytes)) throw new Error("A model file arrived damaged. Try again.");
      await cached(() => set(part.name, bytes, store));
    }
    onProgress((loaded += part.bytes));
    return gunzip(bytes);
  }

  env.wasm.numThreads = 1;
  env.wasm.wasmBinary = await load(manifest.runtime[0]);
  const model = new Uint8Array(manifest.model_bytes);
  let offset = 0;
  for (const part of manifest.model) {
    const bytes = await load(part);
    model.set(bytes, offset);
    offset += bytes.length;
  }
  return engine(await InferenceSession.create(model, { logSeverityLevel: 3 }), manifest.parameters);
}

// Apart from loadEngine, so that the closures do not keep the model file alive.
function engine(session, size) {
  return {
    /** Return the mean {gradient, loss} of the output of `GradientGraph.encode`. One call at a time. */
    async gradient(parameters, batch) {
      const { divisor, microBatches } = decode(await gunzip(batch));
      const gradient = new Float32Array(size);
      let loss = 0;
      for (const inputs of microBatches) {
        const outputs = await session.run({ ...inputs, parameters: new Tensor("float32", parameters, [size]) });
        const sum = outputs.gradient.data;
        for (let i = 0; i < size; i++) gradient[i] += sum[i] / divisor;
        loss += outputs.loss.data[0] / divisor;
        for (const output of Object.values(outputs)) output.dispose();
      }
      return { gradient, loss };
    },
    /** Free the model. */
    release: () => session.release(),
  };
}

function decode(bytes) {
  let offset = 0;
  const take = (count) => bytes.slice(offset, (offset += count)); // a copy, and therefore aligned
  const { divisor, inputs } = JSON.parse(new TextDecoder().decode(take(new Uint32Array(take(4).buffer)[0])));
  const microBatches = inputs.features.shapes.map(() => ({}));
  for (const [name, { type, shapes, entries }] of Object.entries(inputs)) {
    const Values = ARRAYS[type];
    const read = (count) => new Values(take(count * Values.BYTES_PER_ELEMENT).buffer);
    const sizes = shapes.map((shape) => shape.reduce((a, b) => a * b));
    const count = sizes.reduce((a, b) => a + b);
    const values = entries ? new Values(count) : read(count);
    if (entries) {
      const [table, low, high] = [read(entries), take(count), entries > 256 ? take(count) : new Uint8Array(count)];
      for (let i = 0; i < count; i++) values[i] = table[low[i] | (high[i] << 8)];
    }
    let start = 0;
    shapes.forEach((shape, index) => {
      microBatches[index][name] = new Tensor(type, values.subarray(start, (start += sizes[index])), shape);
    });
  }
  return { divisor, microBatches };
}

async function download(url, size, onProgress) {
  const response = await fetch(url, { cache: "no-store" }); // IndexedDB already keeps a copy
  if (!response.ok) throw new Error(`The gateway did not send a model file (HTTP ${response.status}). Try again.`);
  const reader = response.body.getReader();
  const bytes = new Uint8Array(size);
  for (let offset = 0; ; ) {
    const { done, value } = await reader.read();
    if (done) return bytes;
    if (offset + value.length > size) return reader.cancel();
    bytes.set(value, offset);
    onProgress((offset += value.length));
  }
}

function isIntact(part, bytes) {
  return bytes instanceof Uint8Array && part.name.startsWith(bytesToHex(sha256(bytes)));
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
