// The data section: it connects the form and the list of submissions to the page's controls and to the gateway.

import { mountDictation, refreshDictation } from "../dictation.js";
import { at, reporting } from "../dom.js";
import { refreshBalances } from "../pay.js";
import { refreshProfile } from "../profile.js";
import { getJson } from "../request.js";
import { isHosted } from "../site.js";
import { pollDelay } from "../traffic.js";
import { get, set } from "../vendor/idb-keyval.js";
import { t } from "../words.js";
import { Form } from "./form.js";
import { refreshGiven, showGiven } from "./given.js";
import * as holdings from "./holdings.js";
import { Listening } from "./listening.js";
import { sendQueued, waitingDrafts } from "./outbox.js";
import { showSubmissions } from "./submissions.js";
import { enqueue, submit } from "./submit.js";
import * as unsent from "./unsent.js";
import { mountWriting, refreshWriting } from "./writing.js";

const LAST_OFFER = "campaigns";
const POLLS_PER_REVIEW = 6;
const PROMPT_POLL_MS = 2000; // while a visitor waits for the first prompt
const LOCKED_OUT = [401, 403]; // the person's link is replaced, or the person is removed

/** Ends the pause after the current poll. */
let wake = () => {};
/** When the page has last asked for what rarely changes. */
let reviewedAt = 0;
/** The campaigns that were open then, with their targets. */
let reviewed = "";

/** Connect the data section's controls, restore any unsent items, and then poll the gateway while the page is open. */
export async function mount() {
  const form = new Form();
  const on = (id, event, status, action) => at(id).addEventListener(event, reporting(status, action));
  on("campaign", "change", "add-status", () => form.choose().then(() => form.refresh(true)));
  on("save-groups", "click", "add-status", () => form.editor.saveGroups());
  on("change-groups", "click", "add-status", () => form.editor.showGroups(true));
  on("add", "click", "add-status", () => form.editor.add());
  on("skip", "click", "add-status", () => form.editor.skip());
  on("forget-link", "click", "data-status", () => form.dropLink());
  on("submit", "click", "data-status", () => (isHosted ? enqueue(form).then(() => wake()) : submit(form)));
  addEventListener("hashchange", () => form.followLink()); // a link that opens in this tab does not reload it
  addEventListener("hydra-unsent", () => {
    form.showItems();
    form.editor?.update().catch(showFailure);
  });
  addEventListener("hydra-given", () => {
    form.editor?.expirePrompts();
    wake();
  });
  for (const event of ["online", "hydra-wallet", "hydra-pay"]) addEventListener(event, () => wake());
  addEventListener("hydra-confirmed", () => {
    reviewedAt = 0;
    wake();
  });
  // Another tab may have changed the items.
  document.addEventListener("visibilitychange", () => document.hidden || unsent.load().then(() => wake()));
  form.followLink();
  // Otherwise, a browser that is short of space may delete unsent items. Firefox asks, so nothing waits for this.
  if (isHosted) navigator.storage?.persist?.();
  await restore(form).catch(showFailure);
  const listening = new Listening(form);
  listening.mount();
  mountWriting();
  if (isHosted) mountDictation();
  while (true) {
    const woken = new Promise((resolve) => {
      wake = () => resolve(undefined);
    });
    const isDue = !document.hidden || waitingDrafts(form, true).length > 0 || holdings.countUnsent() > 0;
    const isAnswered = isDue && (await poll(form, listening));
    const delay = isAnswered && form.isCollecting && form.editor.isWaiting ? PROMPT_POLL_MS : pollDelay();
    await Promise.race([woken, new Promise((resolve) => setTimeout(resolve, delay))]);
  }
}

/** Show what the last visit has left, which is all that there is without a connection. */
async function restore(form) {
  await unsent.load();
  if (!isHosted) return;
  const offer = await get(LAST_OFFER);
  if (offer) await form.offer(offer);
  await holdings.load();
  showGiven();
}

/**
 * Send the queued items, and update the campaigns and submissions, one request after the other. Hundreds of phones may
 * share one slow host, so its page asks for what rarely changes only in an occasional poll, called a review.
 * @param {Form} form
 * @param {Listening} listening
 * @returns {Promise<boolean>} Whether the gateway has answered.
 */
async function poll(form, listening) {
  let isReview = !isHosted || Date.now() > reviewedAt + POLLS_PER_REVIEW * pollDelay();
  let [hasWork, isAnswered] = [false, false];
  try {
    const offer = await getJson("/data/campaigns");
    const open = offer.campaigns.map((each) => [each.number, each.items_wanted]).join(" ");
    if (open !== reviewed) isReview = true;
    await form.offer(offer);
    hasWork = waitingDrafts(form, isReview).length > 0;
    await sendQueued(form, isReview);
    if (isHosted) await set(LAST_OFFER, offer);
    await form.refresh(isReview || hasWork);
    if (isHosted && isReview) await refreshProfile().then(() => refreshPrivileges(listening));
    if (isReview) [reviewedAt, reviewed] = [Date.now(), open];
    isAnswered = true;
  } catch (error) {
    if (isHosted && LOCKED_OUT.includes(error.status)) await refreshProfile().then(unsent.load).catch(showFailure);
    else showFailure(error);
  }
  if (!isHosted) await showSubmissions(form).then(refreshBalances).catch(showFailure);
  else if (isReview || hasWork || holdings.isBehind()) await refreshGiven().catch(showFailure);
  return isAnswered;
}

/** Show what only a confirmed person may do. */
async function refreshPrivileges(listening) {
  await listening.refresh();
  if (document.body.dataset.state === "unconfirmed") return;
  await refreshWriting();
  await refreshDictation();
}

function showFailure(error) {
  const canGoOn = isHosted && error.isUnreachable && !at("data").hidden;
  at("data-note").textContent = canGoOn ? t("No connection. You can go on, and the page sends later.") : error.message;
}
