// Runs the engine in a Web Worker, whose side is worker.js. Computing blocks that thread, so the WebSocket stays in the
// page's own thread, where it can send one result while the next is computed.

import { authorization } from "../person.js";
import * as traffic from "../traffic.js";
import { t } from "../words.js";
import { retryable, Watchdog } from "./recovery.js";

const STALLED_SECONDS = 120; // enough for one part of a download on the slowest link that a gateway serves

/** The page's handle on the Web Worker that loads a job's model and computes its gradients. */
export class EngineThread {
  _worker;
  /** The promises of the messages that the worker has yet to answer, oldest first. */
  _unanswered = [];
  _failure;

  /** Whether the thread has ended, after which it computes nothing. */
  get closed() {
    return Boolean(this._failure);
  }

  /**
   * Start the thread and load a job's model. If that fails or is aborted, the thread is closed.
   *
   * @param {object} summary That of the offer.
   * @param {(loadedBytes: number) => void} onProgress
   * @param {AbortSignal} signal Has no effect once the model is loaded.
   */
  async load(summary, onProgress, signal) {
    const watchdog = new Watchdog(STALLED_SECONDS, () => this.close(retryable(t("The download stalled."))));
    const abort = () => this.close();
    let counted = 0;
    this._start(({ loaded, fetched }) => {
      watchdog.restart();
      traffic.count(fetched - counted);
      counted = fetched;
      onProgress(loaded);
    });
    watchdog.restart();
    signal.addEventListener("abort", abort);
    try {
      await this._ask({ summary, headers: authorization() }, []);
    } finally {
      watchdog.stop();
      signal.removeEventListener("abort", abort);
    }
  }

  /**
   * Return the unsigned result of an assignment, once all earlier ones are done.
   *
   * @param {ArrayBuffer} assignment Moves to the other thread, and is empty afterwards.
   */
  compute(assignment) {
    return this._ask(assignment, [assignment]);
  }

  /** End the thread, and reject what it has not answered. */
  close(failure = new Error(t("The computation was stopped."))) {
    this._failure = failure;
    this._worker.onmessage = null; // answers may already be on their way
    this._worker.terminate();
    for (const { reject } of this._unanswered.splice(0)) reject(failure);
  }

  _start(onProgress) {
    this._worker = new Worker(new URL("./worker.js", import.meta.url), { type: "module" });
    // The worker reports its own errors, so this one typically means that its script did not arrive.
    this._worker.onerror = () => this.close(retryable(t("The computation could not start.")));
    this._worker.onmessage = ({ data: { progress, failure, answer } }) => {
      if (progress) onProgress(progress);
      else if (failure) this.close(Object.assign(new Error(), failure));
      else this._unanswered.shift().resolve(answer);
    };
  }

  _ask(message, transfer) {
    if (this.closed) return Promise.reject(this._failure);
    this._worker.postMessage(message, transfer);
    return new Promise((resolve, reject) => this._unanswered.push({ resolve, reject }));
  }
}
