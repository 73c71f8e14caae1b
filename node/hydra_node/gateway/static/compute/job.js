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
  _terms;
  _listener;
  /** @type {EngineThread | undefined} */
  _engine;
  /** @type {AbortController | undefined} Absent during a pause. */
  _running;
  _failures = 0;

  /**
   * @param {Terms} terms
   * @param {{onChange: () => void, onSamples: (count: number) => void, onFailure: (error: Error) => void}} listener
   */
  constructor(terms, listener) {
    this._terms = terms;
    this._listener = listener;
  }

  /** @param {Terms} terms */
  hasTerms(terms) {
    const identify = ({ offer, signer, payout }) =>
      JSON.stringify([offer?.gateway, offer?.job, offer?.summary, signer.address, payout]);
    return identify(terms) === identify(this._terms);
  }

  /** Start or continue the work, unless it is running. */
  resume() {
    if (this._running) return;
    this._running = new AbortController();
    this._work(this._running.signal).catch(this._listener.onFailure);
  }

  /** Disconnect or stop downloading, but keep a loaded model. */
  pause() {
    this._running?.abort();
    this._running = undefined;
  }

  /** Stop the work for good, and free the model's memory. */
  close() {
    this.pause();
    this._engine?.close();
  }

  async _work(signal) {
    while (!signal.aborted) {
      try {
        if (!this._engine || this._engine.closed) await this._load(signal);
        await this._connect(signal);
      } catch (error) {
        if (signal.aborted) return;
        if (!error.retryable) throw error;
        this._enter(Stage.RETRYING, error.message);
        await backOff(this._failures);
        this._failures += 1;
      }
    }
  }

  _load(signal) {
    const { summary } = this._terms.offer;
    const onProgress = (loadedBytes) => {
      this.progress = loadedBytes / summary.download_bytes;
      this._enter(Stage.LOADING);
    };
    this._engine = new EngineThread();
    return this._engine.load(summary, onProgress, signal);
  }

  _connect(signal) {
    if (this.stage !== Stage.RETRYING) this._enter(Stage.CONNECTING);
    const connection = new Connection(this._terms, this._engine, {
      onIdle: () => this._enter(Stage.WAITING),
      onResult: (samples) => {
        this._failures = 0;
        this._listener.onSamples(samples);
        this._enter(samples > 0 ? Stage.COMPUTING : Stage.WAITING);
      },
    });
    return connection.run(signal);
  }

  _enter(stage, reason = "") {
    this.stage = stage;
    this.reason = reason;
    queueMicrotask(this._listener.onChange); // not at once, since the listener itself calls `resume`
  }
}
