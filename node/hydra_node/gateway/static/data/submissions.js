// On a public gateway, the list of the visitor's submissions, with their progress, the validators' verdicts, the pay,
// and a way to withdraw.

import { askVisitor, at, h, reporting } from "../dom.js";
import { formatTime, formatTokens, formatWait } from "../format.js";
import { getJson, post } from "../request.js";
import { pageAccount, signRevocation } from "../wallet.js";
import { t, translateDefault, translateMessage } from "../words.js";
import { listEntry } from "./items.js";
import { describeReason } from "./reasons.js";
import * as records from "./records.js";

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
  archived: t("This has arrived. Its details are not on this device."),
  offline: t("The gateway does not answer. Trying again …"),
};
const STEPS = ["queued", "committed", "revealed", "scored"]; // and then it is paid
const LOST = ["failed", "missed", "unknown"]; // stages from which the items can be submitted again
const UNDELIVERED = ["queued", "failed", "missed"]; // stages with nothing to withdraw
const ENDED = ["scored", "unscored", "revoked"];

/** The accounts whose submissions the page has asked the gateway to list. */
const recovered = new Set();

const isLost = (record) => !record.isWithdrawn && LOST.includes(record.status.stage);

/** The IDs of the submissions that were last seen waiting for their campaign's result. */
const handedOver = new Set();

/**
 * Update the status of submissions. A visitor may make hundreds, and those that the validators hold all wait for the
 * same result. So only one of them is asked about for each campaign, until its stage changes.
 */
async function refreshAll(all) {
  const waiting = new Map(); // the status that those share, by campaign
  let silence; // one request that gets no answer is enough
  for (const each of all.filter(({ status }) => !status)) {
    each.status = silence ?? (handedOver.has(each.id) ? waiting.get(each.campaign) : undefined);
    if (!each.status) await refresh(each);
    if (each.status.stage === "offline") silence = each.status;
    if (each.status.stage !== "revealed" || each.status.error) continue;
    handedOver.add(each.id);
    waiting.set(each.campaign, each.status);
  }
}

/** Ask the gateway for a submission's status. */
async function refresh(record) {
  try {
    record.status = await getJson(`/data/submissions/${record.id}`);
  } catch (error) {
    record.status = { stage: error.status === 404 ? "unknown" : "offline" };
    return;
  }
  const { stage, paid, error, revoked } = record.status;
  if (!record.isReceived) {
    // The answer to its signature was lost, so the page has reported a failure.
    await records.markReceived(record);
    at("data-status").textContent = t("Thank you. Your submission is listed below.");
  }
  if (revoked) await records.change(record, { isWithdrawn: true });
  if (ENDED.includes(stage)) await records.releaseItems(record);
  // The gateway deletes its record after a month.
  if (paid && !error) await records.change(record, { status: record.status });
}

/**
 * Fetch the status of the visitor's submissions, and draw their list.
 * @param {Form} form
 */
export async function showSubmissions(form) {
  if (at("data-form").inert) return; // a submission that is being sent would look lost
  if (form.chain) await recoverSubmissions();
  const all = await records.all();
  await refreshAll(all);
  const key = JSON.stringify(all.map((each) => [each.commitment, summary(each)]));
  if (key === at("submitted").dataset.key) return;
  at("submitted").dataset.key = key;
  at("submissions").hidden = !all.length;
  at("submitted").replaceChildren(...all.map((each) => article(form, each)));
}

/** @param {Form} form */
function article(form, record) {
  const { status, commitment, count, time } = record;
  const retry = reporting("data-status", async () => {
    await records.giveBack(record, summary(record));
    await showSubmissions(form);
    at("unsent").scrollIntoView({ block: "end" });
    return t("Your items are back among those that are not sent yet.");
  });
  const takeBack = reporting(commitment, async () => {
    await withdraw(form.chain, record);
    await showSubmissions(form);
  });
  const canWithdraw = !record.isWithdrawn && !UNDELIVERED.includes(status.stage);
  const entries = record.items.map((cells, index) => listEntry(cells, verdict(status, index)));
  const title = record.title ? translateDefault(record.title) : t("Campaign {number}", { number: record.campaign });
  return h(
    "article",
    {},
    h("h3", {}, h("bdi", {}, title)),
    h("p", { class: "quiet" }, t("{time}. Items: {count}", { time: formatTime(time - Date.now() / 1000), count })),
    h("p", {}, summary(record)),
    isLost(record) && h("button", { type: "button", click: retry }, t("Try again with these items")),
    h("ul", { class: "items" }, entries),
    canWithdraw && h("button", { type: "button", class: "secondary", click: takeBack }, t("Withdraw")),
    h("p", { id: commitment, class: "bad", role: "status" }),
  );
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
  return `${STAGES[stage]} ${t("Results and pay in about {time}.", { time: formatWait(seconds) })}`;
}

function pay({ amount_wei: wei, currency, paid, error }, address) {
  if (error) return t("The pay could not be sent: {reason}", { reason: translateMessage(error) });
  if (!BigInt(wei)) return t("Nothing is paid.");
  const transfer = { amount: formatTokens(wei, currency), address };
  return paid ? t("{amount} paid to {address}.", transfer) : t("{amount} is being sent to {address}.", transfer);
}

function verdict({ scores, reasons, fault }, index) {
  if (!scores) return null;
  if (scores[index]) return h("div", { class: "verdict good" }, t("Accepted"));
  const reason = fault ? t("the validators could not read it") : describeReason(reasons[index]);
  return h("div", { class: "verdict bad" }, t("Rejected: {reason}", { reason }));
}

/** List what the visitor's account has submitted elsewhere, as on another phone. It asks once. */
async function recoverSubmissions() {
  const account = pageAccount().address;
  if (recovered.has(account)) return;
  const listed = await getJson(`/data/accounts/${account}`);
  for (const { campaign, commitment, withdrawn, item_count: count, time } of listed) {
    const record = { campaign, commitment, account, count, time, items: [], status: { stage: "archived" } };
    await records.add(record);
    if (withdrawn) await records.change(record, { isWithdrawn: true });
  }
  recovered.add(account);
}

/** Withdraw a submission, if the visitor confirms that. This works even after the gateway has deleted its record. */
async function withdraw(chain, record) {
  const { campaign, account, commitment } = record;
  const signature = await signRevocation(chain, record);
  const effects = [
    t("It is left out of all later training. Older backups, downloads and trained models cannot be recalled."),
    t("If the campaign is still open, you are not paid for it. You cannot undo this."),
  ].map((text) => h("p", {}, text));
  if (!(await askVisitor(t("Withdraw this submission?"), effects, { yes: t("Yes, withdraw it") }))) return;
  await post("/data/withdrawals", { campaign, commitment, account, signature });
  await records.change(record, { isWithdrawn: true });
  await records.releaseItems(record);
}
