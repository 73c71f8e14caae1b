// Submits the draft, which is the list of items that the visitor has added. The items leave it only once the gateway
// has them, so no failure loses any.

import { askVisitor, at, field, h, showText } from "../dom.js";
import { post, postInParts } from "../request.js";
import { connectedAddress, contributorAddress, readyWallet, signCommit, signRedemption } from "../wallet.js";
import { t, translateMessage } from "../words.js";
import { linkKey, requireAsShown } from "./admission.js";
import { columnsAsked, encode, previewItem } from "./items.js";
import * as records from "./records.js";
import { showSubmissions } from "./submissions.js";
import * as unsent from "./unsent.js";

/** @import { Form } from "./form.js" */

function requireConsent() {
  if (!field("consent").checked) throw new Error(t("Tick the box above to agree."));
}

/**
 * On a host's page, queue the draft's items for outbox.js to send in the background. Throws without consent.
 * @param {Form} form
 */
export async function enqueue(form) {
  requireConsent();
  // Whoever records and then taps Submit means that recording too. If it cannot be added, it stays in its field.
  if (form.editor.isHolding) await form.editor.add().catch((error) => showText("add-status", error.message));
  await unsent.save(form.items, { stage: unsent.Stage.QUEUED, refusal: "" });
}

/**
 * On a public gateway, upload and sign the draft's items, and return the message to show.
 * @param {Form} form
 */
export async function submit(form) {
  requireConsent();
  at("data-form").inert = true;
  try {
    await send(form);
  } catch (cause) {
    const reason = cause.shortMessage ?? cause.message;
    throw new Error(`${reason}\n${t("Your items are still on this device.")}`, { cause });
  } finally {
    at("data-form").inert = false;
  }
  field("consent").checked = false;
  await showSubmissions(form);
  at("submissions").scrollIntoView();
  return t("Thank you. Your submission is listed below.");
}

/** @param {Form} form */
async function send(form) {
  const { items, admission: shown } = form;
  const { number } = form.campaign;
  const account = contributorAddress();
  // Before the upload, which would expire while the visitor unlocks the wallet or adds the chain.
  if (connectedAddress()) {
    showText("data-status", t("Open your wallet, and answer it."));
    at("data-status").scrollIntoView({ block: "nearest" });
    await readyWallet(form.chain);
  }

  showText("data-status", t("Uploading …"));
  const redemption = await signRedemption(form.chain, number, account, linkKey(number));
  const { id, ...lot } = await upload(items, { campaign: number, account, redemption });
  requireAsShown(shown, lot, items.length);
  if (connectedAddress()) showText("data-status", t("Sign the message “Commit” in your wallet."));
  const signature = await signCommit(form.chain, number, account, lot);

  // Recorded first: the gateway may accept the submission even if its answer is lost.
  const record = describeSubmission(items, { id, commitment: lot.commitment, account });
  await records.add(record, items);
  await post(`/data/submissions/${id}`, { signature }).catch(async (error) => {
    if (error.status < 500) {
      await records.forget(record);
      throw error;
    }
    const unknown = t(
      "No answer came. If the gateway has got this, it is listed below soon. Otherwise, submit it again.",
    );
    throw new Error(unknown, { cause: error });
  });
  await records.markReceived(record);
}

/** Return the record of a submission. It has previews of the items, but clips are too large to stay. */
export function describeSubmission(items, receipt) {
  const [{ campaign, draft }] = items;
  const { number, title } = campaign;
  const previews = items.map((item) => previewItem(columnsAsked(campaign, "each"), item).filter((cell) => !cell.clip));
  const [count, time] = [items.length, Date.now() / 1000];
  return { ...receipt, campaign: number, draft, title, count, time, items: previews };
}

/**
 * Upload items, and return the gateway's answer. If the gateway finds personal data, the visitor is asked first. Unless
 * they submit it anyway, this throws an error with `isHeldBack`.
 */
export async function upload(items, query, person) {
  const body = await new Response(encode(items[0].campaign, items)).arrayBuffer();
  const answer = await postInParts("/data/submissions", query, body, person);
  if (!answer.personal_data) return answer;
  const choice = await askAboutPersonalData(answer.personal_data);
  if (choice === "keep") return postInParts("/data/submissions", { ...query, keep_personal_data: true }, body, person);
  const heldBack = (message) => Object.assign(new Error(message), { isHeldBack: true });
  if (!choice) throw heldBack(t("Nothing was submitted."));
  await unsent.remove(answer.personal_data.map(({ index }) => items[index]));
  throw heldBack(t("Those items are removed. Nothing was submitted yet: check the rest, and submit again."));
}

/**
 * Show the personal data that the gateway has found. Return the visitor's choice: "skip", "keep", or "" to go back.
 *
 * @param {{index: number, kind: string, masked: string}[]} flagged
 */
function askAboutPersonalData(flagged) {
  const entries = flagged.map(({ index, kind, masked }) =>
    h("li", {}, t("Item {number}: {kind} {masked}", { number: index + 1, kind: translateMessage(kind), masked })),
  );
  const warning = h("p", {}, t("Nothing is submitted yet. Once it is, copies of it cannot be recalled."));
  return askVisitor(t("This looks like personal data"), [warning, h("ul", {}, entries)], {
    skip: t("Leave these items out"),
    keep: t("Submit them anyway"),
  });
}
