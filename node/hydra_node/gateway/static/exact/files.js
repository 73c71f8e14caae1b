// Fetches the parts of a job's download, verifies their hashes, and caches them in IndexedDB for the next visit.

import { bytesToHex } from "../vendor/blake3.js";
import { createStore, delMany, get, keys, set } from "../vendor/idb-keyval.js";
import { sha256 } from "../vendor/viem.js";
import { t } from "../words.js";

const TIMEOUT_MS = 300_000; // for a part of at most 4 MiB, because a lost connection may never report an error

/** A failure that another attempt may cure. */
export class DownloadError extends Error {
  retryable = true;
}

/** Reads parts, which are named by their SHA-256, from the cache or else from the gateway. */
export class Files {
  _store = createStore("hydra-engine", "files");
  _loadedBytes = 0;
  _fetchedBytes = 0;
  _base;
  _onProgress;
  _headers;

  /** The arguments are those of `loadEngine`. */
  constructor(base, onProgress, headers) {
    this._base = base;
    this._onProgress = onProgress;
    this._headers = headers;
  }

  /** Return the uncompressed content of a part. Rejects with a DownloadError. */
  async read(part) {
    const stored = await cached(() => get(part.name, this._store));
    const bytes = (await isIntact(part, stored)) ? stored : await this._fetch(part);
    this._loadedBytes += part.size;
    this._onProgress(this._loadedBytes, this._fetchedBytes);
    return part.is_gzip ? gunzip(bytes) : bytes;
  }

  /** Return the document that consists of these parts. */
  async readJson(parts) {
    const decoder = new TextDecoder();
    let text = "";
    for (const part of parts) text += decoder.decode(await this.read(part), { stream: true });
    return JSON.parse(text);
  }

  /** Remove everything but these parts from the cache. */
  async keepOnly(parts) {
    const wanted = new Set(parts.map((part) => part.name));
    await cached(async () => {
      const unwanted = (await keys(this._store)).filter((name) => !wanted.has(name));
      await delMany(unwanted, this._store);
    });
  }

  async _fetch(part) {
    const bytes = await download(this._base + part.name, "no-store", this._headers); // IndexedDB already keeps a copy
    this._fetchedBytes += bytes.length;
    if (!(await isIntact(part, bytes))) {
      this._onProgress(this._loadedBytes, this._fetchedBytes); // it still counts towards a data limit
      throw new DownloadError(t("A model file arrived damaged. Try again."));
    }
    await cached(() => set(part.name, bytes, this._store));
    return bytes;
  }
}

/**
 * Return the body of a response. Rejects with a DownloadError.
 *
 * @param {string | URL} url
 * @param {RequestCache} cache How to use the browser's HTTP cache.
 * @param {HeadersInit} [headers]
 */
export async function download(url, cache, headers) {
  try {
    const response = await fetch(url, { cache, headers, signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (!response.ok) throw new Error(`HTTP ${response.status}`);
    return new Uint8Array(await response.arrayBuffer());
  } catch (cause) {
    const reason = cause.message;
    throw new DownloadError(t("The gateway did not send a model file ({reason}). Try again.", { reason }), { cause });
  }
}

/** Decompress a Uint8Array. */
export async function gunzip(bytes) {
  // Not through a Blob, which would be copied to the browser's main process.
  const stream = new Response(bytes).body.pipeThrough(new DecompressionStream("gzip"));
  return new Uint8Array(await new Response(stream).arrayBuffer());
}

async function isIntact({ name, size }, bytes) {
  return bytes?.byteLength === size && (await sha256Hex(bytes)) === `0x${name}`;
}

/** Return the SHA-256 of some bytes in hexadecimal, with the prefix 0x. */
export async function sha256Hex(bytes) {
  // The browser's own hash is faster, but a page on plain HTTP does not get it.
  if (!crypto.subtle) return sha256(bytes);
  return `0x${bytesToHex(new Uint8Array(await crypto.subtle.digest("SHA-256", bytes)))}`;
}

// Private windows and full disks refuse storage, which only costs a download next time.
async function cached(operation) {
  try {
    return await operation();
  } catch (error) {
    console.warn("The model cache is unavailable:", error);
  }
}
