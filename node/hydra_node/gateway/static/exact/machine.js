// The memory and the threads of the WebAssembly interpreter that runs a job's graphs with the trainers' exact
// arithmetic. gateway/compute/image.py decides what lies at each address.

import { t } from "../words.js";
import { DownloadError, download } from "./files.js";
import { instantiate } from "./thread.js";

const PAGE_BYTES = 65_536;

/**
 * The WebAssembly interpreter with its memory and threads. It runs one compiled graph, called a routine, at a time.
 * Create it with `start`.
 */
export class Machine {
  _memory;
  _takePart;
  _helpers;

  /**
   * Allocate the memory, and start as many threads as the browser allows.
   *
   * @param {number} size The bytes of memory, which never grows.
   * @param {any[]} workspaces One for each thread that may be started.
   */
  static async start(size, workspaces) {
    // Browsers isolate a page only on HTTPS or localhost.
    const cores = self.crossOriginIsolated ? (navigator.hardwareConcurrency ?? 1) : 1;
    const [own, ...others] = workspaces.slice(0, cores);
    const shared = others.length > 0;
    const module = await compile(shared ? "machine-shared.wasm" : "machine.wasm");
    const memory = allocate(size, shared);
    const failed = new Int32Array(shared ? new SharedArrayBuffer(4) : new ArrayBuffer(4));
    const setup = { module, memory, failed };

    const takePart = await instantiate({ ...setup, workspace: own });
    const helpers = others.map(() => new Worker(new URL("helper.js", import.meta.url), { type: "module" }));
    const machine = new Machine(memory, takePart, helpers);
    try {
      await Promise.all(helpers.map((helper, index) => ask(helper, { ...setup, workspace: others[index] })));
    } catch (error) {
      machine.stop();
      throw error;
    }
    return machine;
  }

  constructor(memory, takePart, helpers) {
    this._memory = memory;
    this._takePart = takePart;
    this._helpers = helpers;
  }

  get threads() {
    return 1 + this._helpers.length;
  }

  /** Return a view of a span of the memory. */
  bytes({ address, size }) {
    return new Uint8Array(this._memory.buffer, address, size);
  }

  /** Fill the memory with an image, whose parts come from `files`. */
  async load(image, files) {
    for (const [start, parts] of image.files) {
      let address = start;
      for (const part of parts) {
        const bytes = await files.read(part);
        this.bytes({ address, size: bytes.length }).set(bytes);
        address += bytes.length;
      }
    }
    for (const routine of image.setup) await this.run(routine, []);
  }

  /** Run a routine. It adds its results to the spans `outputs`, so they are cleared first. */
  async run(routine, outputs) {
    for (const span of [routine.counters, ...outputs]) this.bytes(span).fill(0);
    const helping = this._helpers.map((helper) => ask(helper, routine));
    const takePart = async () => this._takePart(routine);
    // A late helper finds no work left. But if the next run had cleared the counters, it would run this code again.
    await Promise.all([...helping, takePart()]);
  }

  /** End the other threads, which would keep the memory alive. */
  stop() {
    for (const helper of this._helpers) helper.terminate();
  }
}

async function compile(name) {
  const bytes = await download(new URL(name, import.meta.url), "no-cache");
  try {
    return await WebAssembly.compile(bytes);
  } catch (cause) {
    throw new Error(t("This browser cannot run WebAssembly with SIMD. Update it, or try another."), { cause });
  }
}

function allocate(size, shared) {
  const pages = Math.ceil(size / PAGE_BYTES);
  try {
    return new WebAssembly.Memory({ initial: pages, maximum: pages, shared });
  } catch (cause) {
    const megabytes = Math.ceil(size / 1e6);
    throw new Error(
      t("This browser cannot spare {megabytes} MB of memory. Close other tabs and apps.", { megabytes }),
      { cause },
    );
  }
}

function ask(helper, message) {
  return new Promise((resolve, reject) => {
    helper.onmessage = ({ data }) => {
      if (data.failure) reject(new Error(t("A computing thread has failed ({reason}).", { reason: data.failure })));
      else resolve(null);
    };
    // Once its script has arrived, a helper reports its own errors.
    helper.onerror = () => reject(new DownloadError(t("The gateway did not send a script. Try again.")));
    helper.postMessage(message);
  });
}
