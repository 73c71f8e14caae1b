// The means to notice a lost connection, and to try again.

const FIRST_RETRY_MS = 500;
const MAX_RETRY_MS = 15_000;

/** Return an error after which the page tries again by itself. */
export function retryable(message) {
  return Object.assign(new Error(message), { retryable: true });
}

/** Wait longer with every failure, and for a random time, so that a gateway's visitors do not all return at once. */
export function backOff(failures) {
  const typical = Math.min(MAX_RETRY_MS, FIRST_RETRY_MS * 2 ** failures);
  return new Promise((resolve) => setTimeout(resolve, typical * (0.5 + Math.random())));
}

/** Notices silence. When a phone changes networks or a router restarts, connections end without any error. */
export class Watchdog {
  #milliseconds;
  #onSilence;
  #timer;

  constructor(seconds, onSilence) {
    this.#milliseconds = 1000 * seconds;
    this.#onSilence = onSilence;
  }

  restart() {
    this.stop();
    this.#timer = setTimeout(this.#onSilence, this.#milliseconds);
  }

  stop() {
    clearTimeout(this.#timer);
  }
}
