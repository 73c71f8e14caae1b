// Keeps the screen on, because a phone freezes its pages when the screen locks, and blacks it out for the night.

import { at, showDialog, showText } from "../dom.js";
import { t } from "../words.js";

const DARK = "hydra-night"; // stored, so that a reload does not light up the room
const NOTE = "compute-awake";
const REMEDY = t("Turn off the automatic screen lock in the device's settings, or computing will pause.");

/** Keeps the screen on through the Screen Wake Lock API, and tells the visitor what to do if that is unavailable. */
export class ScreenLock {
  /** @type {WakeLockSentinel | undefined} */
  _lock;
  _wanted = false;
  _requesting = false;

  /** Hold or release the lock. Call this regularly: the system can take the lock away at any time. */
  async hold(wanted) {
    this._wanted = wanted;
    if (this._requesting) return; // the call in progress will see the new wish
    const isHeld = this._lock && !this._lock.released;
    if (wanted && !isHeld) await this._request();
    if (!this._wanted) {
      showText(NOTE, "");
      await this._lock?.release();
    }
  }

  async _request() {
    if (!navigator.wakeLock) {
      const problem = isSecureContext
        ? t("This page cannot keep the screen on in this browser.")
        : t("This page cannot keep the screen on without HTTPS.");
      showText(NOTE, `${problem} ${REMEDY}`);
      return;
    }
    this._requesting = true;
    try {
      this._lock = await navigator.wakeLock.request("screen");
      showText(NOTE, "");
    } catch (error) {
      showText(NOTE, `${t("This page cannot keep the screen on ({reason}).", { reason: error.message })} ${REMEDY}`);
    } finally {
      this._requesting = false;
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
    showDialog(screen);
  });
  screen.addEventListener("click", () => screen.close());
  screen.addEventListener("close", () => {
    sessionStorage.removeItem(DARK);
    if (document.fullscreenElement) document.exitFullscreen();
  });
  if (sessionStorage.getItem(DARK)) showDialog(screen);
}
