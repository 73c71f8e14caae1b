// The job on offer, whether this device can take it, and what the device has earned.

import { showFacts, showText } from "../dom.js";
import { formatBytes, formatSamples, formatTokens } from "../format.js";
import { currentPerson } from "../person.js";
import { t } from "../words.js";

const MEMORY_SHARE = 0.4; // of the device's memory that a tab can expect
const ASSUMED_MEMORY = 2 ** 31; // for a tab, where the browser does not tell
const BYTES_PER_PARAMETER = 8; // a float32 weight down, and its gradient up

/** Whether the browser lacks what computing needs, which is more than the rest of the page does. */
export const isTooOld = !(globalThis.WebAssembly && globalThis.DecompressionStream && AbortSignal.timeout);

/** Show an answer of /compute/offer, which is null if there is no job. */
export function showOffer(offer) {
  showFacts("compute-offer", offer ? describe(offer) : {});
}

/** Return why this device cannot work on the job on offer, such as a lack of memory, or "" if it can. */
export function obstacle(offer) {
  if (!offer && currentPerson()) return t("Once started, this page trains whenever the organizer has a job for it.");
  if (!offer) return t("No job is ready for browsers. Once started, this page takes the next one by itself.");
  const needed = offer.summary.memory_bytes;
  const available = availableMemory();
  if (needed <= available) return "";
  const amounts = { needed: formatBytes(needed), available: formatBytes(available) };
  return t(
    "This job is too large for this device: it needs about {needed} of memory, and {available} are available.",
    amounts,
  );
}

function availableMemory() {
  if (!("deviceMemory" in navigator)) return ASSUMED_MEMORY;
  return MEMORY_SHARE * 2 ** 30 * Number(navigator.deviceMemory);
}

function describe({ title, model, summary, wei_per_thousand: wei, currency, commission }) {
  const exchanged = formatBytes(BYTES_PER_PARAMETER * summary.parameters);
  const traffic = {
    download: formatBytes(summary.download_bytes),
    exchanged,
    samples: formatSamples(summary.micro_batch),
  };
  const pay = { amount: formatTokens(wei, currency), samples: formatSamples(1000), percent: commission / 100 };
  return {
    [t("Job")]: title,
    [t("Model")]: model,
    [t("Traffic")]: t("{download} once, then up to {exchanged} plus the data for every {samples}", traffic),
    [t("Pay")]: !currentPerson() && t("{amount} for {samples}, after a commission of {percent}%", pay),
  };
}

/** Show an answer of /compute/accounts: what this device has earned, and where that money is. */
export function showAccount(account) {
  // On a host's page, the samples are the record of what a person has given, and there is no money to follow.
  const credit = t("You are credited with {samples}.", { samples: formatSamples(account.samples) });
  showText("compute-credited", currentPerson() && account.samples > 0 ? credit : "");

  const pending = BigInt(account.pending_wei);
  const certified = BigInt(account.certified_wei);
  const saved = BigInt(account.saved_wei);
  const sending = BigInt(account.sending_wei);
  const paid = BigInt(account.paid_wei);
  const unpaid = pending + certified + saved + sending;
  const amount = (wei) => wei > 0n && formatTokens(wei, account.currency);
  showFacts("compute-money", {
    [t("Accepted work")]: account.samples > 0 && formatSamples(account.samples),
    [t("Earned")]: amount(unpaid + paid),
    [t("Awaiting validators")]: amount(pending),
    [t("Due when the job ends")]: amount(certified),
    [t("Saved up")]: amount(saved),
    [t("Being sent")]: amount(sending),
    [t("Paid")]: amount(paid),
  });

  const least = BigInt(account.min_payout_wei);
  const minimum = t("The gateway sends no less than {amount}.", { amount: amount(least) });
  showText("compute-minimum", unpaid > 0n && unpaid < least ? minimum : "");
}
