// The visitor's submissions. They are kept in IndexedDB, with a copy of their items until the gateway confirms them.

import { linkKey, requireAsShown } from "./admission.js";
import { tokens } from "./amounts.js";
import { groupTable, preview, wait } from "./display.js";
import { at, field, h, reporting } from "./dom.js";
import { encode } from "./items.js";
import { askAboutPersonalData, Choice } from "./personal.js";
import { getJson, request } from "./request.js";
import { delMany, get, set, update } from "./vendor/idb-keyval.js";
import { contributor } from "./wallet.js";

/** @import { Form } from "./form.js" */

const STAGES = {
  queued: "Received. You can close this page: your items stay on this device until they are confirmed.",
  committed: "Submitted. You can close this page: the gateway does the rest.",
  revealed: "Published to the validators, who score it.",
  scored: "Scored. Fetching the verdicts …",
  failed: "The gateway could not submit this in time.",
  missed: "The gateway did not publish this in time, so it earns nothing.",
  revoked: "You revoked this submission.",
  unscored: "The validators reached no result, so nothing is paid.",
  unknown: "The gateway has no record of this submission.",
  offline: "The gateway does not answer. Trying again …",
};
const STEPS = ["queued", "committed", "revealed", "scored"]; // and then it is paid
const LOST = ["failed", "unknown"]; // stages from which the items can be submitted again
const UNCONFIRMED = ["queued", "committed", "offline", ...LOST];
const REASONS = {
  "out-of-distribution": "unlike what the campaign wants",
  "label-mismatch": "the label seems wrong",
  "exact-duplicate": "a copy of another item",
  "near-duplicate": "too similar to another item",
  incoherent: "too blurred, noisy or jumbled",
  "poor-submission": "too many other items were rejected",
  "too-few-items": "too few items were accepted",
};

/** Return the gateway's answer at /data/`path`. A `query` makes it a POST. An error has the HTTP `status`, if any. */
export function ask(path, query, body) {
  const url = `/data/${path}`;
  if (!query) return getJson(url);
  return request(`${url}?${new URLSearchParams(query)}`, { method: "POST", body });
}

const keptKey = (id) => `kept ${id}`;

/** Delete the full-size copy of a submission's items. Their thumbnails stay. */
const release = (id) => delMany([keptKey(id)]);

async function forget(id) {
  await update("submissions", (all) => all.filter((each) => each.id !== id));
  await release(id);
}

/**
 * Upload the form's items and return what is to be signed. Throws if the visitor holds back personal data in them.
 *
 * @param {Form} form
 */
async function upload(form, query, items) {
  const answer = await ask("submissions", query, encode(items));
  if (!answer.personal_data) return answer;
  const choice = await askAboutPersonalData(answer.personal_data);
  if (choice === Choice.KEEP) return ask("submissions", { ...query, keep_personal_data: true }, encode(items));
  if (choice === Choice.BACK) throw new Error("Nothing was submitted.");
  const flagged = new Set(answer.personal_data.map(({ index }) => items[index]));
  await form.keep(form.items.filter((item) => !flagged.has(item)));
  throw new Error("Those texts are removed. Nothing was submitted yet: check the rest, and submit again.");
}

/**
 * Upload and sign the form's items, and return the message to show.
 *
 * @param {Form} form
 */
export async function submit(form) {
  const { number, title, labels, groups } = form.campaign;
  const shown = form.admission;
  const sent = [...form.items];
  const draft = form.draftKey();
  const signer = contributor(form.chain);
  at("data-form").inert = true;
  at("data-status").textContent = "Uploading …";
  try {
    const redemption = await signer.signRedemption(number, linkKey(number));
    const query = { campaign: number, account: signer.address, payout: signer.payout, redemption };
    const { id, ...values } = await upload(form, query, sent);
    requireAsShown(shown, values);
    at("data-status").textContent = "Signing …";
    const signatures = { signature: await signer.signCommit(number, values), permit: await signer.signPermit() };
    // Recorded first: the gateway may accept the submission even if its answer is lost.
    const previews = sent.map(({ thumbnail, text, label }) => ({ thumbnail, text, label: labels[label] }));
    const record = { id, draft, title, groups, to: signer.payout || signer.address, items: previews };
    await set(keptKey(id), sent);
    await update("submissions", (all = []) => [record, ...all]);
    await ask(`submissions/${id}`, signatures).catch(async (error) => {
      if (error.status < 500) await forget(id);
      throw error;
    });
    if (form.campaign.number === number) await form.keep([]);
    field("consent").checked = false;
  } finally {
    at("data-form").inert = false;
  }
  await showSubmissions(form);
  at("submissions").scrollIntoView();
  return "Thank you. Your submission is listed below.";
}

/** @param {Form} form */
function canRestore(form, { status, draft }) {
  return LOST.includes(status.stage) && form.indexOf(draft) >= 0;
}

/**
 * Put the items of a submission that the gateway has lost back into the form.
 *
 * @param {Form} form
 */
async function restore(form, { id, draft }) {
  await form.restore(draft, await get(keptKey(id)));
  await forget(id);
  await showSubmissions(form);
  at("data").scrollIntoView();
  return "Your items are back in the form.";
}

/** Ask the gateway for a submission's status. */
async function refresh(submission) {
  const { id } = submission;
  const unanswered = (error) => ({ stage: error.status === 404 ? "unknown" : "offline" });
  submission.status = await ask(`submissions/${id}`).catch(unanswered);
  const { stage, paid, error } = submission.status;
  if (!UNCONFIRMED.includes(stage)) await release(id);
  // The gateway deletes its record after a month.
  if (paid && !error) await update("submissions", (all) => all.map((each) => (each.id === id ? submission : each)));
}

/** @param {Form} form */
export async function showSubmissions(form) {
  if (at("data-form").inert) return; // a submission that is being sent would look lost
  const all = (await get("submissions")) ?? [];
  for (const each of all.filter(({ status }) => !status?.paid)) await refresh(each);
  const key = JSON.stringify(all.map((each) => [summary(each), canRestore(form, each)]));
  if (key === at("submitted").dataset.key) return;
  at("submitted").dataset.key = key;
  at("submissions").hidden = !all.length;
  at("submitted").replaceChildren(...all.map((each) => article(form, each)));
}

/** @param {Form} form */
function article(form, submission) {
  const retry = reporting("data-status", () => restore(form, submission));
  const entries = submission.items.map((item, index) => {
    const kind = item.thumbnail ? "photo" : "text";
    return h("li", { class: kind }, preview(item, index), item.label, verdict(submission.status, index));
  });
  return h(
    "article",
    {},
    h("h3", {}, submission.title),
    progress(submission.status),
    h("p", {}, summary(submission)),
    canRestore(form, submission) && h("button", { type: "button", click: retry }, "Try again with these items"),
    acceptance(submission),
    h("ul", { class: "items" }, entries),
  );
}

function progress({ stage, paid }) {
  if (paid || !STEPS.includes(stage)) return null;
  return h("progress", { "aria-label": "Steps until the pay", value: STEPS.indexOf(stage) + 1, max: STEPS.length + 1 });
}

function summary({ to, items, status }) {
  const { stage, scores, fault, pay_seconds: seconds, error } = status;
  if (stage === "failed" && error) return `The gateway could not submit this: ${error}`;
  const isAwaited = STEPS.includes(stage) && seconds;
  if (!scores) return STAGES[stage] + (isAwaited ? ` Results and pay in about ${wait(seconds)}.` : "");
  const accepted = scores.filter(Boolean).length;
  return `${accepted} of ${items.length} accepted${fault && ` (${fault})`}. ${pay(status, to)}`;
}

function pay({ amount_wei: amount, currency, paid, error }, to) {
  if (error) return `The pay could not be forwarded: ${error}`;
  if (!BigInt(amount)) return "Nothing is paid.";
  return `${tokens(amount, currency)} ${paid ? "paid" : "is being sent"} to ${to}.`;
}

function verdict({ scores, reasons, fault }, index) {
  if (!scores) return null;
  if (scores[index]) return h("div", { class: "verdict good" }, "Accepted");
  const reason = fault || reasons[index] || "no reason given";
  return h("div", { class: "verdict bad" }, `Rejected: ${REASONS[reason] ?? reason.replaceAll("-", " ")}`);
}

/** Return how each group fared in a scored campaign. The names were saved with the submission. */
function acceptance({ groups = [], status }) {
  const counts = new Map(status.groups?.map((each) => [each.number, each]));
  const scored = groups
    .filter((each) => counts.has(each.number))
    .map((each) => ({ ...each, ...counts.get(each.number) }));
  return groupTable("From all contributors", scored, "Accepted", (each) => `${each.accepted} of ${each.submitted}`);
}
