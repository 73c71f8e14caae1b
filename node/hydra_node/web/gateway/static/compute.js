// The compute section: the job on offer, one button, and this device's receipts.

import { tokens } from "./amounts.js";
import { at, h } from "./dom.js";
import { privateKeyToAccount, verifyMessage } from "./vendor/viem.js";
import { pageKey, payoutAddress } from "./wallet.js";

const POLL_MS = 4000;
const RECEIPTS = "hydra-receipts";
const MEMORY_SHARE = 0.4; // of the device's memory that a tab can expect
const ASSUMED_MEMORY = 2 ** 31; // for a tab, where the browser does not tell

function size(bytes) {
  if (bytes < 1e6) return `${Math.ceil(bytes / 1e3)} kB`;
  return `${(bytes / 1e6).toLocaleString(undefined, { maximumFractionDigits: 1 })} MB`;
}

const plural = (count) => `${count.toLocaleString()} sample${count === 1 ? "" : "s"}`;

/** @type {Navigator & {deviceMemory?: number, getBattery?: () => Promise<any>}} Only Chromium has these two. */
const device = navigator;

const status = h("p", { id: "compute-status", role: "status" });
const details = h("dl", { id: "compute-offer" });
const progress = h("progress", { hidden: true, "aria-label": "Download" });
const totals = h("p", { id: "compute-totals", class: "quiet" });
const button = h("button", { id: "compute-button", type: "button", hidden: true, click: toggle });
const receipts = h("ul", { id: "compute-receipts" });
const save = h(
  "button",
  { type: "button", class: "secondary", hidden: true, click: saveReceipts },
  "Save the receipts",
);
const useBattery = h("input", { id: "compute-battery", type: "checkbox", change: update });
const batteryField = h("label", { class: "check", hidden: true }, useBattery, h("span", {}, "Also compute on battery"));

let offer; // undefined until the gateway has answered, and null if it has no job
let worker;
let identity; // the job, key and payout address that the worker was started with
let battery;
let wakeLock;
let wanted = false;
let note = "";
let samples = 0;
let traffic = 0;

export function mount(section) {
  section.setAttribute("aria-labelledby", "compute-title");
  section.append(
    h("h2", { id: "compute-title" }, "Train a model on this device"),
    details,
    button,
    batteryField,
    progress,
    status,
    totals,
    receipts,
    save,
  );
  document.addEventListener("visibilitychange", update);
  addEventListener("hydra-wallet", update);
  device.getBattery?.().then((found) => {
    battery = found;
    battery.addEventListener("chargingchange", update);
    update();
  });
  showReceipts();
  poll();
}

/** Hide the section from visitors who can do nothing in it and have done nothing. */
function showSection() {
  at("compute").hidden = !offer && !identity && !receipts.children.length;
}

function toggle() {
  wanted = !wanted;
  note = "";
  update();
}

function pauseReason() {
  if (document.hidden) return "Paused while this tab is hidden.";
  return battery && !battery.charging && !useBattery.checked
    ? "Paused on battery. Plug in, or tick the box above."
    : "";
}

/** Return why this device cannot compute now, or "" if it can. */
function obstacle() {
  if (offer === undefined) return "Looking for a job …";
  if (offer === null) return "No job is ready for browsers. A new one appears here by itself.";
  if (!(globalThis.WebAssembly && globalThis.Worker && globalThis.DecompressionStream))
    return "This browser is too old to compute.";
  const available = device.deviceMemory ? MEMORY_SHARE * 2 ** 30 * device.deviceMemory : ASSUMED_MEMORY;
  const needed = offer.summary.memory_bytes;
  if (needed <= available) return "";
  const amounts = `it needs about ${size(needed)} of memory, and ${size(available)} are available`;
  return `This job is too large for this device: ${amounts}.`;
}

/** Bring the worker and the display in line with the offer, the button, the wallet and the device's state. */
async function update() {
  const [key, payout] = [await pageKey(), payoutAddress().toLowerCase()];
  const blocked = obstacle();
  const [runs, paused] = [wanted && !blocked, pauseReason()];
  if (worker && !(runs && identity === `${offer.job} ${key} ${payout}`)) {
    worker.terminate();
    worker = undefined;
    progress.hidden = true;
  }
  if (worker) {
    worker.postMessage({ paused: Boolean(paused) });
  } else if (runs && !paused) {
    identity = `${offer.job} ${key} ${payout}`;
    worker = new Worker("/static/worker.js", { type: "module" });
    worker.onmessage = ({ data }) => onReport(data);
    worker.onerror = () => onReport({ state: "failed", reason: "The computation could not start." });
    worker.postMessage({ offer, key, payout, paused: false });
    note = "Loading the model …";
  }
  showSection();
  button.hidden = Boolean(blocked);
  button.textContent = wanted ? "Stop computing" : "Start computing";
  batteryField.hidden = !offer || !battery || battery.charging;
  status.textContent = blocked || (wanted && paused) || note;
  keepAwake(runs && !paused);
}

/** @param {{state: string, loaded?: number, count?: number, bytes?: number, reason?: string}} report */
function onReport({ state, loaded, count, bytes, reason }) {
  progress.hidden = state !== "loading";
  if (state === "loading") {
    progress.value = loaded / (offer?.summary.download_bytes ?? Infinity);
    return;
  }
  if (state === "computed") {
    samples += count;
    traffic += bytes;
    totals.textContent = `${plural(samples)} computed in this tab, with ${size(traffic)} of traffic.`;
  }
  if (state === "failed") wanted = false;
  const texts = {
    ready: "Waiting for samples …",
    computed: "Computing. Keep this tab open.",
    disconnected: "Reconnecting …",
    failed: "Stopped.",
  };
  const next = [texts[state], reason].filter(Boolean).join(" ");
  if (next === note) return;
  note = next;
  update();
}

/** Keep the screen on where the browser allows it, since a locked phone pauses. */
function keepAwake(awake) {
  if (awake) {
    wakeLock ??= navigator.wakeLock?.request("screen").catch((error) => console.warn("The screen may lock:", error));
  } else {
    wakeLock?.then((lock) => lock?.release());
    wakeLock = undefined;
  }
}

async function get(path) {
  const response = await fetch(path);
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}

async function poll() {
  try {
    if (!document.hidden) {
      const previous = offer?.job;
      offer = await get("/compute/offer");
      // Consent covers the download that was shown, so another job needs another tap.
      if (offer && identity && !identity.startsWith(`${offer.job} `)) [wanted, identity, note] = [false, undefined, ""];
      if (offer?.job !== previous) showOffer();
      await update();
      await storeReceipts(await get(`/compute/receipts/${privateKeyToAccount(await pageKey()).address.toLowerCase()}`));
    }
  } catch (error) {
    status.textContent = `The gateway does not answer (${error.message}).`;
  }
  setTimeout(poll, POLL_MS);
}

function describeOffer({ title, model, summary, wei_per_thousand: wei, currency, commission }) {
  const eachBatch = `up to ${size(8 * summary.parameters)} plus the data for every ${plural(summary.micro_batch)}`;
  return [
    ["Job", title],
    ["Model", model],
    ["Download", `${size(summary.download_bytes)} once, then ${eachBatch}`],
    ["Pay", `${tokens(wei, currency)} for ${plural(1000)}, after a commission of ${commission / 100}%`],
  ];
}

function showOffer() {
  const facts = offer ? describeOffer(offer) : [];
  details.replaceChildren(...facts.flatMap(([name, text]) => [h("dt", {}, name), h("dd", {}, text)]));
}

const stored = () => JSON.parse(localStorage.getItem(RECEIPTS) ?? "{}");

function fieldsOf({ text }) {
  const [, , , job, , payout, count, wei] = text.split(":");
  return { job, payout, count: Number(count), wei, account: text.split(":", 6).join(":") };
}

/** Keep the highest valid receipt of each job, so that the gateway cannot take one back. */
async function storeReceipts(received) {
  const valid = [];
  for (const each of received) {
    const known = stored()[fieldsOf(each).account]?.signature === each.signature;
    if (known || (await verifyMessage({ address: each.gateway, message: each.text, signature: each.signature })))
      valid.push(each);
  }
  const all = stored();
  for (const each of valid) {
    const { account, count } = fieldsOf(each);
    const lower = all[account] && count < fieldsOf(all[account]).count;
    all[account] = lower ? { ...all[account], paid: each.paid, banned: each.banned } : each;
  }
  localStorage.setItem(RECEIPTS, JSON.stringify(all));
  showReceipts();
}

function showReceipts() {
  const rows = Object.values(stored()).map((each) => {
    const { job, payout, count, wei } = fieldsOf(each);
    const earned = each.banned
      ? "pay forfeited for a wrong result"
      : `${plural(count)} accepted, ${tokens(wei, each.currency)} earned`;
    const paid = `${tokens(each.paid, each.currency)} paid to ${payout.slice(0, 8)}… so far`;
    return h("li", {}, `Job ${job}: ${earned}; ${paid}.`);
  });
  receipts.replaceChildren(...rows);
  save.hidden = rows.length === 0;
  showSection();
}

function saveReceipts() {
  const text = JSON.stringify(Object.values(stored()), null, 2);
  h("a", { href: `data:application/json,${encodeURIComponent(text)}`, download: "hydra-receipts.json" }).click();
}
