// Keeps the screen on, because a phone freezes its pages when the screen locks.

import { showText } from "../dom.js";
import { t } from "../words.js";

const NOTE = "compute-awake";
const REMEDY = t("Turn off the automatic screen lock in the device's settings, or computing will pause.");

export class ScreenLock {
  /** @type {WakeLockSentinel | undefined} */
  #lock;
  #wanted = false;
  #requesting = false;

  /** Hold or release the lock. Call this regularly: the system can take the lock away at any time. */
  async hold(wanted) {
    this.#wanted = wanted;
    if (this.#requesting) return; // the call in progress will see the new wish
    const isHeld = this.#lock && !this.#lock.released;
    if (wanted && !isHeld) await this.#request();
    if (!this.#wanted) {
      showText(NOTE, "");
      await this.#lock?.release();
    }
  }

  async #request() {
    if (!navigator.wakeLock) {
      const problem = isSecureContext
        ? t("This page cannot keep the screen on in this browser.")
        : t("This page cannot keep the screen on without HTTPS.");
      showText(NOTE, `${problem} ${REMEDY}`);
      return;
    }
    this.#requesting = true;
    try {
      this.#lock = await navigator.wakeLock.request("screen");
      showText(NOTE, "");
    } catch (error) {
      showText(NOTE, `${t("This page cannot keep the screen on ({reason}).", { reason: error.message })} ${REMEDY}`);
    } finally {
      this.#requesting = false;
    }
  }
}
