// Keeps the screen on, because a phone freezes its pages when the screen locks, and blacks it out for the night.

import { at, showText } from "../dom.js";
import { t } from "../words.js";

const DARK = "hydra-night"; // stored, so that a reload does not light up the room
const NOTE = "compute-awake";
const REMEDY = t("Turn off the automatic screen lock in the device's settings, or computing will pause.");

/** Keeps the screen on through the Screen Wake Lock API, and tells the visitor what to do if that is unavailable. */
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

/** Set up the night screen, which is black all over until it is tapped. A page cannot dim the display itself. */
export function mountNightScreen() {
  const screen = /** @type {HTMLDialogElement} */ (at("night"));
  at("compute-night").addEventListener("click", async () => {
    sessionStorage.setItem(DARK, "yes");
    // First, because whatever is raised last lies on top. iPhones have no full screen for pages.
    await document.documentElement.requestFullscreen?.().catch((error) => console.warn("No full screen:", error));
    screen.showModal();
  });
  screen.addEventListener("click", () => screen.close());
  screen.addEventListener("close", () => {
    sessionStorage.removeItem(DARK);
    if (document.fullscreenElement) document.exitFullscreen();
  });
  if (sessionStorage.getItem(DARK)) screen.showModal();
}
