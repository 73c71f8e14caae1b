// Helpers that notice a lost connection, and that try again after a pause.

const FIRST_RETRY_MS = 500;
const MAX_RETRY_MS = 15_000;

/** Return an error that is marked as temporary, so that the page tries again by itself and does not stop. */
export function retryable(message) {
  return Object.assign(new Error(message), { retryable: true });
}

/**
 * Wait before the next attempt, exponentially longer after more `failures`. The time is random, so that a gateway's
 * visitors do not all return at once.
 */
export function backOff(failures) {
  const typical = Math.min(MAX_RETRY_MS, FIRST_RETRY_MS * 2 ** failures);
  return new Promise((resolve) => setTimeout(resolve, typical * (0.5 + Math.random())));
}

/**
 * A timer that calls `onSilence` unless it is restarted within some seconds. When a phone changes networks or a router
 * restarts, connections end without any error, so only silence shows that.
 */
export class Watchdog {
  _milliseconds;
  _onSilence;
  _timer;

  constructor(seconds, onSilence) {
    this._milliseconds = 1000 * seconds;
    this._onSilence = onSilence;
  }

  restart() {
    this.stop();
    this._timer = setTimeout(this._onSilence, this._milliseconds);
  }

  stop() {
    clearTimeout(this._timer);
  }
}
