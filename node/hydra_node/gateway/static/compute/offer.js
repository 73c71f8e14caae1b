// The job on offer, and whether this device can take it.

import { tokens } from "../amounts.js";
import { showFacts } from "../dom.js";
import { sampleCount, size } from "./format.js";

const MEMORY_SHARE = 0.4; // of the device's memory that a tab can expect
const ASSUMED_MEMORY = 2 ** 31; // for a tab, where the browser does not tell
const BYTES_PER_PARAMETER = 8; // a float32 weight down, and its gradient up

/** Show an answer of /compute/offer, which is null if there is no job. */
export function showOffer(offer) {
  showFacts("compute-offer", offer ? describe(offer) : {});
}

/** Return why this device cannot take an offer, or "" if it can. */
export function obstacle(offer) {
  if (!offer) return "No job is ready for browsers. Once started, this page takes the next one by itself.";
  const isModern = globalThis.WebAssembly && globalThis.Worker && globalThis.DecompressionStream;
  if (!isModern) return "This browser is too old to compute.";
  const needed = offer.summary.memory_bytes;
  const available = availableMemory();
  if (needed <= available) return "";
  const amounts = `it needs about ${size(needed)} of memory, and ${size(available)} are available`;
  return `This job is too large for this device: ${amounts}.`;
}

function availableMemory() {
  if (!("deviceMemory" in navigator)) return ASSUMED_MEMORY;
  return MEMORY_SHARE * 2 ** 30 * Number(navigator.deviceMemory);
}

function describe({ title, model, summary, wei_per_thousand: wei, currency, commission }) {
  const exchanged = size(BYTES_PER_PARAMETER * summary.parameters);
  const eachBatch = `up to ${exchanged} plus the data for every ${sampleCount(summary.micro_batch)}`;
  return {
    Job: title,
    Model: model,
    Traffic: `${size(summary.download_bytes)} once, then ${eachBatch}`,
    Pay: `${tokens(wei, currency)} for ${sampleCount(1000)}, after a commission of ${commission / 100}%`,
  };
}
