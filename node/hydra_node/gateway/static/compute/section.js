// The section of the page in which a device computes gradients. Whenever anything changes, such as the battery's state
// or the job on offer, `_update` decides anew whether the device should work.

import { at, field, showText } from "../dom.js";
import { formatBytes, formatSamples, formatTime } from "../format.js";
import { currentPerson } from "../person.js";
import { getJson } from "../request.js";
import { isHosted } from "../site.js";
import * as traffic from "../traffic.js";
import { pageAccount, payoutAddress } from "../wallet.js";
import { t, translateMessage } from "../words.js";
import { hasInvitation, redeemInvitation, rememberInvitation } from "./invitation.js";
import { Job, Stage } from "./job.js";
import { isTooOld, obstacle, showAccount, showOffer } from "./offer.js";
import { mountNightScreen, ScreenLock } from "./screen.js";

// These belong to the tab: a reload goes on computing, but a later visit waits for a tap.
const STARTED = "hydra-computing";
const SAMPLES = "hydra-samples";

const isStarted = () => sessionStorage.getItem(STARTED) !== null;
const computedSamples = () => Number(sessionStorage.getItem(SAMPLES));

/** A phone freezes a hidden page, but a laptop lent to a host goes on behind other windows or a locked screen. */
const worksWhileHidden = () => isStarted() && traffic.isLentLaptop();

/** The controls and the status of computing. It polls the gateway for a job, and starts, pauses and stops the work. */
export class ComputeSection {
  _screenLock = new ScreenLock();
  /** @type {Job | undefined} */
  _job;
  _battery;
  _signer = pageAccount();
  _offer;
  _account;
  /** Why the work stopped or did not start, or "". */
  _failure = "";

  async mount() {
    rememberInvitation();
    mountNightScreen();
    this._battery = await findBattery();
    at("compute-no-battery").hidden = Boolean(this._battery);
    field("compute-limit").value = String(traffic.limit());
    this._listen();
    this._poll();
  }

  get _address() {
    return this._signer.address.toLowerCase();
  }

  _listen() {
    at("compute-button").addEventListener("click", () => (isStarted() ? this._stop() : this._start()));
    at("compute-limit").addEventListener("change", () => {
      traffic.setLimit(Number(field("compute-limit").value));
      this._update();
    });
    addEventListener("hashchange", () => {
      rememberInvitation();
      this._update();
    });
    addEventListener("hydra-wallet", () => {
      this._signer = pageAccount();
      this._update();
    });
    document.addEventListener("visibilitychange", () => this._update());
    this._battery?.addEventListener("chargingchange", () => this._update());
  }

  async _poll() {
    if (!document.hidden || worksWhileHidden()) await this._refresh();
    setTimeout(() => this._poll(), traffic.pollDelay());
    this._update();
  }

  async _refresh() {
    try {
      // A host's page joins a job only while a tab reports no pause. The organizer sees this report too.
      const cores = String(navigator.hardwareConcurrency ?? 1);
      const report = new URLSearchParams({ cores, pause: this._pauseReason() });
      this._offer = await getJson(isStarted() ? `/compute/offer?${report}` : "/compute/offer");
      showOffer(this._offer);
      const wasWaiting = this._account?.invited === false;
      this._account = await getJson(`/compute/accounts/${this._address}`); // a host answers with the person's account
      // The rest of the page asks for a person's state only about once a minute.
      if (wasWaiting && this._account.invited) dispatchEvent(new Event("hydra-confirmed"));
      showAccount(this._account);
      showText("compute-error", "");
    } catch (error) {
      showText("compute-error", error.message);
    }
  }

  async _start() {
    this._failure = "";
    try {
      if (hasInvitation()) this._account = await redeemInvitation(this._address);
      sessionStorage.setItem(STARTED, "yes");
    } catch (error) {
      this._failure = error.message;
    }
    this._update();
  }

  _stop(failure = "") {
    sessionStorage.removeItem(STARTED);
    this._failure = failure;
    this._update();
  }

  _update() {
    const terms = { offer: this._offer, signer: this._signer, payout: isHosted ? "" : payoutAddress() };
    if (!isStarted() || !this._job?.hasTerms(terms)) {
      this._job?.close();
      this._job = undefined;
    }
    const isWilling = isStarted() && !this._pauseReason();
    if (isWilling && !obstacle(this._offer)) {
      if (!this._job) this._job = this._createJob(terms);
      this._job.resume();
    } else {
      this._job?.pause();
    }
    this._screenLock.hold(isWilling && !document.hidden); // also between jobs, or it would sleep through the next one
    this._show();
  }

  _createJob(terms) {
    return new Job(terms, {
      onChange: () => this._update(),
      onSamples: (count) => sessionStorage.setItem(SAMPLES, String(computedSamples() + count)),
      onFailure: (error) => this._stop(`${t("Stopped.")} ${error.message}`),
    });
  }

  _pauseReason() {
    if (document.hidden && !worksWhileHidden()) return t("Paused while this tab is hidden.");
    if (this._battery && !this._battery.charging) return t("Paused on battery. Plug in the charger to go on.");
    if (!traffic.isAtLimit()) return "";
    const seconds = (traffic.usage().until - Date.now()) / 1000;
    return t("Paused at your data limit until {time}. Raise the limit to go on.", { time: formatTime(seconds) });
  }

  /** Return why this browser or this key can get no work, or "". */
  _refusal() {
    if (isTooOld) return t("This browser is too old to compute.");
    if (this._account?.banned) return t("This device returned a false result, so it gets no more work.");
    if (this._account?.invited !== false || hasInvitation()) return "";
    if (currentPerson()) return t("The organizer has to confirm you before you can compute.");
    return t("Only invited devices can compute. Ask the gateway's operator for an invitation link, and open it here.");
  }

  _obstacle() {
    if (this._account?.trains === false)
      return t("This gateway does not train. Its operator must start it with --stake.");
    const hostTrouble = this._offer ? "" : translateMessage(this._account?.waiting ?? "");
    return this._refusal() || hostTrouble || obstacle(this._offer);
  }

  _status() {
    if (!isStarted()) return this._failure || this._obstacle();
    const hindrance = this._pauseReason() || this._obstacle();
    if (hindrance) return hindrance;
    const { stage, reason } = this._job;
    const isConnected = stage === Stage.WAITING || stage === Stage.COMPUTING;
    if (isConnected && this._account?.waiting) return `${Stage.WAITING} ${translateMessage(this._account.waiting)}`;
    return `${stage} ${reason}`.trim();
  }

  _show() {
    // A gateway that only collects data never shows the section.
    const hasWork = this._offer || this._account?.trains;
    const hasHistory = this._account?.samples > 0 || this._account?.invited;
    if (hasWork || isStarted() || hasInvitation() || hasHistory) at("compute").hidden = false;
    at("save-payout").hidden = at("compute").hidden;
    at("compute-invitation").hidden = !hasInvitation();
    at("compute-button").hidden = !isStarted() && Boolean(this._refusal());
    at("compute-night").hidden = !isStarted();
    at("compute-progress").hidden = this._job?.stage !== Stage.LOADING;
    at("compute-progress").setAttribute("value", String(this._job?.progress ?? 0));
    showText("compute-button", isStarted() ? t("Stop computing") : t("Start computing"));
    showText("compute-status", this._status());
    showText("compute-usage", t("{size} used.", { size: formatBytes(traffic.usage().bytes) }));
    const samples = computedSamples();
    const totals = t("{samples} computed in this tab.", { samples: formatSamples(samples) });
    showText("compute-totals", samples > 0 ? totals : "");
  }
}

/** Return the battery's state, if the browser tells it. Only Chromium does, and not over plain HTTP. */
function findBattery() {
  const device = /** @type {Navigator & {getBattery?: () => Promise<any>}} */ (navigator);
  return device.getBattery?.().catch((error) => console.warn("The battery's state is unavailable:", error));
}
