// This device's work on one job: load the model, connect, and try again after every interruption.

import { t } from "../words.js";
import { Connection } from "./connection.js";
import { EngineThread } from "./engine_thread.js";
import { backOff } from "./recovery.js";

/** @import { Terms } from "./connection.js" */

/** What a job is doing, in the words that the visitor reads. */
export const Stage = Object.freeze({
  LOADING: t("Loading the model …"),
  CONNECTING: t("Connecting …"),
  WAITING: t("Waiting for samples …"),
  COMPUTING: t("Computing. Keep this page open."),
  RETRYING: t("Reconnecting …"),
});

/** This device's work on one training job. It keeps the loaded model through pauses and lost connections. */
export class Job {
  /** @type {string} */
  stage = Stage.LOADING;
  /** Why the job is retrying, or "". */
  reason = "";
  /** The fraction of the model that is loaded. */
  progress = 0;
  #terms;
  #listener;
  /** @type {EngineThread | undefined} */
  #engine;
  /** @type {AbortController | undefined} Absent during a pause. */
  #running;
  #failures = 0;

  /**
   * @param {Terms} terms
   * @param {{onChange: () => void, onSamples: (count: number) => void, onFailure: (error: Error) => void}} listener
   */
  constructor(terms, listener) {
    this.#terms = terms;
    this.#listener = listener;
  }

  /** @param {Terms} terms */
  hasTerms(terms) {
    const identify = ({ offer, signer }) =>
      JSON.stringify([offer?.gateway, offer?.job, offer?.summary, signer.address]);
    return identify(terms) === identify(this.#terms);
  }

  /** Start or continue the work, unless it is running. */
  resume() {
    if (this.#running) return;
    this.#running = new AbortController();
    this.#work(this.#running.signal).catch(this.#listener.onFailure);
  }

  /** Disconnect or stop downloading, but keep a loaded model. */
  pause() {
    this.#running?.abort();
    this.#running = undefined;
  }

  /** Stop the work for good, and free the model's memory. */
  close() {
    this.pause();
    this.#engine?.close();
  }

  async #work(signal) {
    while (!signal.aborted) {
      try {
        if (!this.#engine || this.#engine.closed) await this.#load(signal);
        await this.#connect(signal);
      } catch (error) {
        if (signal.aborted) return;
        if (!error.retryable) throw error;
        this.#enter(Stage.RETRYING, error.message);
        await backOff(this.#failures);
        this.#failures += 1;
      }
    }
  }

  #load(signal) {
    const { summary } = this.#terms.offer;
    const onProgress = (loadedBytes) => {
      this.progress = loadedBytes / summary.download_bytes;
      this.#enter(Stage.LOADING);
    };
    this.#engine = new EngineThread();
    return this.#engine.load(summary, onProgress, signal);
  }

  #connect(signal) {
    if (this.stage !== Stage.RETRYING) this.#enter(Stage.CONNECTING);
    const connection = new Connection(this.#terms, this.#engine, {
      onIdle: () => this.#enter(Stage.WAITING),
      onResult: (samples) => {
        this.#failures = 0;
        this.#listener.onSamples(samples);
        this.#enter(samples > 0 ? Stage.COMPUTING : Stage.WAITING);
      },
    });
    return connection.run(signal);
  }

  #enter(stage, reason = "") {
    this.stage = stage;
    this.reason = reason;
    queueMicrotask(this.#listener.onChange); // not at once, since the listener itself calls `resume`
  }
}
