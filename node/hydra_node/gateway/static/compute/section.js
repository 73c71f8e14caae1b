// The section of the page in which a device computes gradients. Whenever anything changes, such as the battery's state
// or the job on offer, `#update` decides anew whether the device should work.

import { at, field, showText } from "../dom.js";
import { formatBytes, formatSamples, formatTime } from "../format.js";
import { currentPerson } from "../person.js";
import { getJson } from "../request.js";
import * as traffic from "../traffic.js";
import { pageAccount } from "../wallet.js";
import { t, translateMessage } from "../words.js";
import { hasInvitation, redeemInvitation, rememberInvitation } from "./invitation.js";
import { Job, Stage } from "./job.js";
import { obstacle, showAccount, showOffer } from "./offer.js";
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
  #screenLock = new ScreenLock();
  /** @type {Job | undefined} */
  #job;
  #battery;
  #signer = pageAccount();
  #offer;
  #account;
  /** Why the work stopped or did not start, or "". */
  #failure = "";

  async mount() {
    rememberInvitation();
    mountNightScreen();
    this.#battery = await findBattery();
    at("compute-no-battery").hidden = Boolean(this.#battery);
    field("compute-limit").value = String(traffic.limit());
    this.#listen();
    this.#poll();
  }

  get #address() {
    return this.#signer.address.toLowerCase();
  }

  #listen() {
    at("compute-button").addEventListener("click", () => (isStarted() ? this.#stop() : this.#start()));
    at("compute-limit").addEventListener("change", () => {
      traffic.setLimit(Number(field("compute-limit").value));
      this.#update();
    });
    addEventListener("hashchange", () => {
      rememberInvitation();
      this.#update();
    });
    addEventListener("hydra-wallet", () => {
      this.#signer = pageAccount();
      this.#update();
    });
    document.addEventListener("visibilitychange", () => this.#update());
    this.#battery?.addEventListener("chargingchange", () => this.#update());
  }

  async #poll() {
    if (!document.hidden || worksWhileHidden()) await this.#refresh();
    setTimeout(() => this.#poll(), traffic.pollDelay());
    this.#update();
  }

  async #refresh() {
    try {
      // A host's page joins a job only while a tab reports no pause. The organizer sees this report too.
      const cores = String(navigator.hardwareConcurrency ?? 1);
      const report = new URLSearchParams({ cores, pause: this.#pauseReason() });
      this.#offer = await getJson(isStarted() ? `/compute/offer?${report}` : "/compute/offer");
      showOffer(this.#offer);
      const wasWaiting = this.#account?.invited === false;
      this.#account = await getJson(`/compute/accounts/${this.#address}`); // a host answers with the person's account
      // The rest of the page asks for a person's state only about once a minute.
      if (wasWaiting && this.#account.invited) dispatchEvent(new Event("hydra-confirmed"));
      showAccount(this.#account);
      showText("compute-error", "");
    } catch (error) {
      showText("compute-error", error.message);
    }
  }

  async #start() {
    this.#failure = "";
    try {
      if (hasInvitation()) this.#account = await redeemInvitation(this.#address);
      sessionStorage.setItem(STARTED, "yes");
    } catch (error) {
      this.#failure = error.message;
    }
    this.#update();
  }

  #stop(failure = "") {
    sessionStorage.removeItem(STARTED);
    this.#failure = failure;
    this.#update();
  }

  #update() {
    const terms = { offer: this.#offer, signer: this.#signer };
    if (!isStarted() || !this.#job?.hasTerms(terms)) {
      this.#job?.close();
      this.#job = undefined;
    }
    const isWilling = isStarted() && !this.#pauseReason();
    if (isWilling && !obstacle(this.#offer)) {
      this.#job ??= this.#createJob(terms);
      this.#job.resume();
    } else {
      this.#job?.pause();
    }
    this.#screenLock.hold(isWilling && !document.hidden); // also between jobs, or it would sleep through the next one
    this.#show();
  }

  #createJob(terms) {
    return new Job(terms, {
      onChange: () => this.#update(),
      onSamples: (count) => sessionStorage.setItem(SAMPLES, String(computedSamples() + count)),
      onFailure: (error) => this.#stop(`${t("Stopped.")} ${error.message}`),
    });
  }

  #pauseReason() {
    if (document.hidden && !worksWhileHidden()) return t("Paused while this tab is hidden.");
    if (this.#battery && !this.#battery.charging) return t("Paused on battery. Plug in the charger to go on.");
    if (!traffic.isAtLimit()) return "";
    const seconds = (traffic.usage().until - Date.now()) / 1000;
    return t("Paused at your data limit until {time}. Raise the limit to go on.", { time: formatTime(seconds) });
  }

  /** Return why the gateway would give this key no work, or "". */
  #refusal() {
    if (this.#account?.banned) return t("This device returned a false result, so it gets no more work.");
    if (this.#account?.invited !== false || hasInvitation()) return "";
    if (currentPerson()) return t("The organizer has to confirm you before you can compute.");
    return t("Only invited devices can compute. Ask the gateway's operator for an invitation link, and open it here.");
  }

  #obstacle() {
    if (this.#account?.trains === false)
      return t("This gateway does not train. Its operator must start it with --stake.");
    const hostTrouble = this.#offer ? "" : translateMessage(this.#account?.waiting ?? "");
    return this.#refusal() || hostTrouble || obstacle(this.#offer);
  }

  #status() {
    if (!isStarted()) return this.#failure || this.#obstacle();
    const hindrance = this.#pauseReason() || this.#obstacle();
    if (hindrance) return hindrance;
    const { stage, reason } = this.#job;
    const isConnected = stage === Stage.WAITING || stage === Stage.COMPUTING;
    if (isConnected && this.#account?.waiting) return `${Stage.WAITING} ${translateMessage(this.#account.waiting)}`;
    return `${stage} ${reason}`.trim();
  }

  #show() {
    // A gateway that only collects data never shows the section.
    const hasWork = this.#offer || this.#account?.trains;
    const hasHistory = this.#account?.samples > 0 || this.#account?.invited;
    if (hasWork || isStarted() || hasInvitation() || hasHistory) at("compute").hidden = false;
    at("compute-invitation").hidden = !hasInvitation();
    at("compute-button").hidden = !isStarted() && Boolean(this.#refusal());
    at("compute-night").hidden = !isStarted();
    at("compute-progress").hidden = this.#job?.stage !== Stage.LOADING;
    at("compute-progress").setAttribute("value", String(this.#job?.progress ?? 0));
    showText("compute-button", isStarted() ? t("Stop computing") : t("Start computing"));
    showText("compute-status", this.#status());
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
