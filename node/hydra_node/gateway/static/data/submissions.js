// The list of the visitor's submissions, with their progress, verdicts and pay.

import { tokens } from "../amounts.js";
import { groupTable, wait } from "../display.js";
import { at, h, reporting } from "../dom.js";
import { getJson } from "../request.js";
import { t, translateMessage } from "../words.js";
import { listEntry } from "./items.js";
import { rememberAnswered } from "./prompts.js";
import * as records from "./records.js";
import { recoverSubmissions, withdraw } from "./withdrawal.js";

/** @import { Form } from "./form.js" */

const STAGES = {
  queued: t("Received. You can close this page: your items stay on this device until they are confirmed."),
  committed: t("Submitted. You can close this page: the gateway does the rest."),
  revealed: t("Handed to the validators. You can close this page: the gateway does the rest."),
  scored: t("Scored. Fetching the verdicts …"),
  failed: t("The gateway could not submit this in time."),
  missed: t("The gateway did not hand this to the validators in time, so it earns nothing."),
  unscored: t("The validators reached no result, so nothing is paid."),
  unknown: t("The gateway has no record of this submission."),
  archived: t("This was submitted with your key. Its details are not on this device."),
  offline: t("The gateway does not answer. Trying again …"),
};
const STEPS = ["queued", "committed", "revealed", "scored"]; // and then it is paid
const LOST = ["failed", "missed", "unknown"]; // stages from which the items can be submitted again
const UNDELIVERED = ["queued", "failed", "missed"]; // stages with nothing to withdraw
const ENDED = ["scored", "unscored", "revoked"];
const REASONS = {
  "out-of-distribution": t("unlike what the campaign wants"),
  "label-mismatch": t("the label seems wrong"),
  "exact-duplicate": t("a copy of another item"),
  "near-duplicate": t("too similar to another item"),
  incoherent: t("too blurred, noisy or jumbled"),
  malformed: t("not in the campaign's format"),
  "reply-mismatch": t("the answer does not fit the question"),
  "unknown-prompt": t("the campaign did not ask for this"),
  "already-answered": t("you have already answered this"),
  "over-budget": t("beyond the campaign's budget"),
  "poor-submission": t("too many other items were rejected"),
  "too-few-items": t("too few items were accepted"),
};

/**
 * Take the items of a submission that has reached the gateway out of their draft.
 *
 * @param {Form} form
 */
export async function markReceived(form, record) {
  const items = await records.keptItems(record);
  await rememberAnswered(record.draft, items);
  await form.remove(record.draft, items);
  await records.change(record, { isReceived: true });
}

/** @param {Form} form */
function canRestore(form, record) {
  const { status, draft, isWithdrawn } = record;
  return !isWithdrawn && LOST.includes(status.stage) && form.indexOf(draft) >= 0;
}

/**
 * Put the items of a submission that the gateway has lost back into the form.
 *
 * @param {Form} form
 */
async function restore(form, record) {
  await form.restore(record.draft, await records.keptItems(record));
  await records.forget(record);
  await showSubmissions(form);
  at("data").scrollIntoView();
  return t("Your items are back in the form.");
}

/** The IDs of the submissions that were last seen waiting for their campaign's result. */
const handedOver = new Set();

/**
 * Update the status of submissions. A speaker makes hundreds, and those that the validators hold all wait for the same
 * result. So only one of them is asked about for each campaign, until its stage changes.
 */
async function refreshAll(form, all) {
  const waiting = new Map(); // the shared status, by campaign
  for (const each of all.filter(({ status }) => !status)) {
    if (handedOver.has(each.id)) each.status = waiting.get(each.campaign);
    if (!each.status) await refresh(form, each);
    if (each.status.stage !== "revealed" || each.status.error) continue;
    handedOver.add(each.id);
    waiting.set(each.campaign, each.status);
  }
}

/** Ask the gateway for a submission's status. */
async function refresh(form, record) {
  try {
    record.status = await getJson(`/data/submissions/${record.id}`);
  } catch (error) {
    record.status = { stage: error.status === 404 ? "unknown" : "offline" };
    return;
  }
  const { stage, paid, error, revoked } = record.status;
  if (!record.isReceived) {
    // The answer to its signature was lost, so the page has reported a failure.
    await markReceived(form, record);
    at("data-status").textContent = t("Thank you. Your submission is listed below.");
  }
  if (revoked) await records.change(record, { isWithdrawn: true });
  if (ENDED.includes(stage)) await records.releaseItems(record);
  // The gateway deletes its record after a month.
  if (paid && !error) await records.change(record, { status: record.status });
}

/** @param {Form} form */
export async function showSubmissions(form) {
  if (at("data-form").inert) return; // a submission that is being sent would look lost
  if (form.chain) await recoverSubmissions();
  const all = await records.all();
  await refreshAll(form, all);
  const key = JSON.stringify(all.map((each) => [summary(each), canRestore(form, each)]));
  if (key === at("submitted").dataset.key) return;
  at("submitted").dataset.key = key;
  at("submissions").hidden = !all.length;
  at("submitted").replaceChildren(...all.map((each) => article(form, each)));
}

/** @param {Form} form */
function article(form, record) {
  const { status, commitment } = record;
  const retry = reporting("data-status", () => restore(form, record));
  const takeBack = reporting(commitment, async () => {
    await withdraw(form.chain, record);
    await showSubmissions(form);
  });
  const canWithdraw = !record.isWithdrawn && !UNDELIVERED.includes(status.stage);
  const entries = record.items.map((cells, index) => listEntry(cells, verdict(status, index)));
  return h(
    "article",
    {},
    h("h3", {}, h("bdi", {}, record.title ?? t("Campaign {number}", { number: record.campaign }))),
    !record.isWithdrawn && progress(status),
    h("p", {}, summary(record)),
    canRestore(form, record) && h("button", { type: "button", click: retry }, t("Try again with these items")),
    acceptance(record),
    h("ul", { class: "items" }, entries),
    canWithdraw && h("button", { type: "button", class: "secondary", click: takeBack }, t("Withdraw")),
    h("p", { id: commitment, class: "bad", role: "status" }),
  );
}

function progress({ stage, paid }) {
  if (paid || !STEPS.includes(stage)) return null;
  const value = STEPS.indexOf(stage) + 1;
  return h("progress", { "aria-label": t("Steps until the pay"), value, max: STEPS.length + 1 });
}

/** @param {records.Submission} record */
function summary({ account, items, status, isWithdrawn }) {
  const { stage, scores, pay_seconds: seconds, error } = status;
  const payment = scores ? pay(status, account) : "";
  if (isWithdrawn) return `${t("You have withdrawn this submission.")} ${payment}`;
  if (scores) {
    const counts = { count: scores.filter(Boolean).length, total: items.length };
    return `${t("{count} of {total} accepted.", counts)} ${payment}`;
  }
  if (stage === "failed" && error) {
    return t("The gateway could not submit this: {reason}", { reason: translateMessage(error) });
  }
  if (!(STEPS.includes(stage) && seconds)) return STAGES[stage];
  return `${STAGES[stage]} ${t("Results and pay in about {time}.", { time: wait(seconds) })}`;
}

function pay({ amount_wei: wei, currency, paid, error }, address) {
  if (error) return t("The pay could not be sent: {reason}", { reason: translateMessage(error) });
  if (!BigInt(wei)) return t("Nothing is paid.");
  const transfer = { amount: tokens(wei, currency), address };
  return paid ? t("{amount} paid to {address}.", transfer) : t("{amount} is being sent to {address}.", transfer);
}

function verdict({ scores, reasons, fault }, index) {
  if (!scores) return null;
  if (scores[index]) return h("div", { class: "verdict good" }, t("Accepted"));
  const reason = fault ? t("the validators could not read it") : (REASONS[reasons[index]] ?? t("no reason given"));
  return h("div", { class: "verdict bad" }, t("Rejected: {reason}", { reason }));
}

/** Return how each group fared in a scored campaign. The names were saved with the submission. */
function acceptance({ groups = [], status }) {
  const counts = new Map(status.groups?.map((each) => [each.number, each]));
  const scored = groups
    .filter((each) => counts.has(each.number))
    .map((each) => ({ ...each, ...counts.get(each.number) }));
  return groupTable(t("From all contributors"), scored, t("Accepted"), (each) => `${each.accepted}/${each.submitted}`);
}
