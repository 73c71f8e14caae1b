// On a public gateway, the list of the visitor's submissions, with their progress, the validators' verdicts, the pay,
// and a way to withdraw.

import { askVisitor, at, h, reporting, showText } from "../dom.js";
import { formatTime, formatTokens, formatWait } from "../format.js";
import { getJson, post } from "../request.js";
import { connectedAddress, ownAddresses, signRevocation } from "../wallet.js";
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
  revoked: t("You have withdrawn this submission."),
  unscored: t("The validators reached no result, so nothing is paid."),
  unknown: t("The gateway has no record of this submission."),
  offline: t("The gateway does not answer. Trying again …"),
};
const STEPS = ["queued", "committed", "revealed", "scored"]; // and then it is paid
const LOST = ["failed", "missed", "unknown"]; // stages from which the items can be submitted again
const UNDELIVERED = ["queued", "failed", "missed"]; // stages with nothing to withdraw
const ENDED = ["scored", "unscored", "revoked"];

const SIGNING_SECONDS = 600; // after which the gateway has certainly dropped an upload whose signature it never got

/** The accounts whose submissions the gateway has listed since this page was loaded. */
const listed = new Set();

/** The commitments of the submissions whose withdrawal has got no answer. The chain knows whether it has happened. */
const doubted = new Set();

const isLost = (record) => Boolean(record.id) && !record.isWithdrawn && LOST.includes(record.status.stage);

/** Return whether the gateway may never have got a submission. Its items are then still among the unsent ones. */
const isInDoubt = (record) => Boolean(record.id) && !record.isReceived;

/** Return whether a submission's status can no longer change, except by a withdrawal. */
const isFinal = ({ stage, paid, error }) => (paid && !error) || ["missed", "revoked", "unscored"].includes(stage);

/** The IDs of the submissions that were last seen waiting for their campaign's result. */
const handedOver = new Set();

/**
 * Update the status of submissions. A visitor may make hundreds, and those that the validators hold all wait for the
 * same result. So only one of them is asked about for each campaign, until its stage changes.
 */
async function refreshAll(all) {
  const waiting = new Map(); // the status that those share, by campaign
  let silence; // one request that gets no answer is enough
  for (const each of all.filter(({ id, status }) => id && !status)) {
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
  await noteStatus(record);
}

/** Act on the status that the gateway has just given for a submission. */
async function noteStatus(record) {
  const { status } = record;
  if (isInDoubt(record)) {
    // The answer to its signature was lost, so the page has reported a failure.
    await records.markReceived(record);
    at("data-status").textContent = t("Thank you. Your submission is listed below.");
  }
  if (status.revoked) await records.change(record, { isWithdrawn: true });
  if (ENDED.includes(status.stage)) await records.releaseItems(record);
  if (isFinal(status)) await records.change(record, { status });
}

/**
 * Complete an account's submissions from the chain: those of other browsers, and those whose record the gateway has
 * deleted, as it does after a month. After the first time, it asks only while some of those are not final.
 *
 * @param {records.Submission[]} known The account's records in this browser.
 */
async function completeFromChain(account, known) {
  const needsChain = (each) => (each.id ? each.status.stage === "unknown" : !isFinal(each.status ?? {}));
  const isDoubted = (each) => doubted.has(each.commitment) && !each.isWithdrawn;
  if (listed.has(account) && !known.some(needsChain) && !known.some(isDoubted)) return known;
  const all = [...known];
  for (const entry of await getJson(`/data/accounts/${account}`)) {
    const { campaign, commitment, item_count: count, time, title, status } = entry;
    let record = known.find((each) => each.commitment === commitment);
    if (!record) {
      record = { campaign, commitment, account, count, time, title, items: [], isForeign: !entry.is_relayed };
      await records.add(record);
      all.push(record);
    }
    if (title && !record.title) await records.change(record, { title });
    if (status.revoked && !record.isWithdrawn) await records.change(record, { isWithdrawn: true });
    // 0.6.0 has stored a result without its explanation.
    if (status.price_wei && record.status?.scores && !record.status.price_wei) record.status = status;
    // Before its end, a submission that the gateway has no record of is lost, whatever the chain says.
    const isNews = !record.id || (record.status.stage === "unknown" && ENDED.includes(status.stage));
    if (!isNews || (record.title && isFinal(record.status ?? {}))) continue;
    record.status = status;
    if (record.title) await noteStatus(record); // otherwise the page goes on asking, for the title
  }
  listed.add(account);
  return all;
}

/** Return the submissions of the visitor's accounts, each with its latest status, the latest first. */
async function loadSubmissions(form) {
  const accounts = ownAddresses();
  const stored = (await records.all()).filter(({ account }) => accounts.includes(account));
  await refreshAll(stored);
  const all = [];
  for (const account of accounts) {
    const known = stored.filter((each) => each.account === account);
    const completed = form.chain ? completeFromChain(account, known) : Promise.resolve(known);
    all.push(...(await completed.catch((error) => (error.isUnreachable ? known : Promise.reject(error)))));
  }
  const isAbandoned = ({ status, time }) => status.stage === "unknown" && time + SIGNING_SECONDS < Date.now() / 1000;
  for (const record of all.filter(isInDoubt).filter(isAbandoned)) await records.forget(record);
  return all.filter((each) => !isInDoubt(each) && each.status?.stage in STAGES).sort((a, b) => b.time - a.time);
}

/**
 * Fetch the status of the visitor's submissions, and draw their list.
 * @param {Form} form
 * @returns {Promise<boolean>} Whether the list has changed.
 */
export async function showSubmissions(form) {
  if (at("data-form").inert) return false; // a submission that is being sent would look lost
  const all = await loadSubmissions(form);
  const key = JSON.stringify(all.map((each) => [each.commitment, each.title, summary(each)]));
  if (key === at("submitted").dataset.key) return false;
  at("submitted").dataset.key = key;
  at("submissions").hidden = !all.length;
  at("submitted").replaceChildren(...all.map((each) => article(form, each)));
  return true;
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
  const canWithdraw = !record.isWithdrawn && !record.isForeign && !UNDELIVERED.includes(status.stage);
  // Only the browser that has sent the items knows them.
  const numbered = (status.scores ?? []).map((_, index) => [
    { name: "", text: t("Item {number}", { number: index + 1 }) },
  ]);
  const entries = (record.items.length > 0 ? record.items : numbered).map((cells, index) =>
    listEntry(cells, verdict(status, index)),
  );
  const title = record.title ? translateDefault(record.title) : t("Campaign {number}", { number: record.campaign });
  return h(
    "article",
    {},
    h("h3", {}, h("bdi", {}, title)),
    h("p", { class: "quiet" }, t("{time}. Items: {count}", { time: formatTime(time - Date.now() / 1000), count })),
    h("p", {}, summary(record)),
    status.price_wei && status.scores.some(Boolean) && h("p", { class: "quiet" }, explainPay(status)),
    isLost(record) && h("button", { type: "button", click: retry }, t("Try again with these items")),
    h("ul", { class: "items" }, entries),
    canWithdraw && h("button", { type: "button", class: "secondary", click: takeBack }, t("Take back this data")),
    h("p", { id: commitment, class: "bad", role: "status" }),
  );
}

/** @param {records.Submission} record */
function summary({ account, status, isWithdrawn }) {
  const { stage, scores, pay_seconds: seconds, error } = status;
  const payment = scores ? pay(status, account) : "";
  if (isWithdrawn) return `${STAGES.revoked} ${payment}`;
  if (scores) {
    const counts = { count: scores.filter(Boolean).length, total: scores.length };
    return `${t("{count} of {total} accepted.", counts)} ${payment}`;
  }
  if (stage === "scored" && Number(status.claimed_wei)) {
    const amount = formatTokens(status.claimed_wei, status.currency);
    return `${t("This campaign has paid you {amount} in all.", { amount })} ${STAGES.scored}`;
  }
  if (stage === "failed" && error) {
    return t("The gateway could not submit this: {reason}", { reason: translateMessage(error) });
  }
  if (!(STEPS.includes(stage) && seconds)) return STAGES[stage];
  return `${STAGES[stage]} ${t("Results and pay in about {time}.", { time: formatWait(seconds) })}`;
}

function pay({ amount_wei: wei, currency, paid, error, needs_claim: needsClaim }, address) {
  if (error) return t("The pay could not be sent: {reason}", { reason: translateMessage(error) });
  if (!BigInt(wei)) return t("Nothing is paid.");
  const transfer = { amount: formatTokens(wei, currency), address };
  if (needsClaim) return t("{amount} waits for {address} to claim it with the command line.", transfer);
  return paid ? t("{amount} paid to {address}.", transfer) : t("{amount} is being sent to {address}.", transfer);
}

/** Say how a submission's pay follows from the campaign's price. */
function explainPay(status) {
  const format = (name) => formatTokens(status[`${name}_wei`], status.currency);
  const part = (name, describe) => (BigInt(status[`${name}_wei`]) > 0n ? ` ${describe({ amount: format(name) })}` : "");
  const product = { count: status.scores.filter(Boolean).length, price: format("price"), amount: format("full") };
  return [
    t("{count} × {price} = {amount}.", product),
    part("deducted", (values) => t("Less {amount}, because some items were rejected, alike or doubtful.", values)),
    part("bonus", (values) => t("Plus a bonus of {amount} for items that the campaign needs most.", values)),
  ].join("");
}

function verdict({ scores, full_score: full, reasons, fault }, index) {
  if (!scores) return null;
  if (scores[index]) {
    const share = t("Accepted, at {percent}% of the price", { percent: Math.floor((100 * scores[index]) / full) });
    return h("div", { class: "verdict good" }, full && scores[index] !== full ? share : t("Accepted"));
  }
  const reason = fault ? t("the validators could not read it") : describeReason(reasons[index]);
  return h("div", { class: "verdict bad" }, t("Rejected: {reason}", { reason }));
}

/** Withdraw a submission, if the visitor confirms that. This works even after the gateway has deleted its record. */
async function withdraw(chain, record) {
  const { campaign, account, commitment } = record;
  const effects = [
    t("This is not how you get your pay."),
    t("It is left out of all later training. Older backups, downloads and trained models cannot be recalled."),
    t("If the campaign is still open, you are not paid for it. You cannot undo this."),
  ].map((text) => h("p", {}, text));
  if (!(await askVisitor(t("Take back this data?"), effects, { yes: t("Yes, take it back") }))) return;
  if (account === connectedAddress()) showText(commitment, t("Open your wallet, and answer it."));
  const signature = await signRevocation(chain, record);
  await post("/data/withdrawals", { campaign, commitment, account, signature }).catch((cause) => {
    if (cause.status < 500) throw cause;
    doubted.add(commitment);
    const unknown = t(
      "No answer came. If it is taken back, this page says so as soon as it knows. Trying again is safe.",
    );
    throw new Error(unknown, { cause });
  });
  await records.change(record, { isWithdrawn: true });
  await records.releaseItems(record);
}
