// Sending the draft. Its items leave it only once the gateway has them, so no failure loses any.

import { at, field, showText } from "../dom.js";
import { post } from "../request.js";
import { contributor } from "../wallet.js";
import { t } from "../words.js";
import { linkKey, requireAsShown } from "./admission.js";
import { columnsAsked, encode, previewItem } from "./items.js";
import { askAboutPersonalData, Choice } from "./personal.js";
import * as records from "./records.js";
import { markReceived, showSubmissions } from "./submissions.js";

/** @import { Form } from "./form.js" */

/**
 * Upload and sign the form's items, and return the message to show.
 *
 * @param {Form} form
 */
export async function submit(form) {
  if (!field("consent").checked) throw new Error(t("Tick the box above to agree."));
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
  const { campaign, admission: shown } = form;
  const { number, title, groups } = campaign;
  const items = [...form.items];
  const draft = form.draftKey();
  const signer = contributor(form.chain);
  const sender = { campaign: number, account: signer.address };

  showText("data-status", t("Uploading …"));
  const redemption = await signer.signRedemption(number, linkKey(number));
  const { id, ...lot } = await upload(form, { ...sender, redemption }, items);
  requireAsShown(shown, lot, items.length);
  showText("data-status", t("Signing …"));
  const signature = await signer.signCommit(number, lot);

  // Recorded first: the gateway may accept the submission even if its answer is lost. Clips are too large to stay.
  const previews = items.map((item) => previewItem(columnsAsked(campaign, "each"), item).filter((cell) => !cell.clip));
  const record = { ...sender, id, commitment: lot.commitment, draft, title, groups, items: previews };
  await records.keepItems(record, items);
  await records.add(record);
  await post(`/data/submissions/${id}`, { signature }).catch(async (error) => {
    if (error.status < 500) await records.forget(record);
    throw error;
  });
  await markReceived(form, record);
}

/**
 * Upload items and return what is to be signed. Throws if the visitor holds back personal data in them.
 *
 * @param {Form} form
 */
async function upload(form, query, items) {
  const body = await encode(form.campaign, items).arrayBuffer();
  const answer = await post("/data/submissions", query, body);
  if (!answer.personal_data) return answer;
  const choice = await askAboutPersonalData(answer.personal_data);
  if (choice === Choice.KEEP) return post("/data/submissions", { ...query, keep_personal_data: true }, body);
  if (choice === Choice.BACK) throw new Error(t("Nothing was submitted."));
  const flagged = new Set(answer.personal_data.map(({ index }) => items[index]));
  await form.keep(form.items.filter((item) => !flagged.has(item)));
  throw new Error(t("Those items are removed. Nothing was submitted yet: check the rest, and submit again."));
}
