// Sending queued items to a host, for everybody who uses this browser. Nobody has to wait for it.
// The host recognizes a repeated upload only if it has exactly the same items. So an upload's items are marked before
// it starts, and a retry sends just those, however many have been queued since.

import { showText } from "../dom.js";
import { currentAccount, personWith } from "../person.js";
import { getJson, post } from "../request.js";
import { t } from "../words.js";
import * as records from "./records.js";
import { describeSubmission, upload } from "./submit.js";
import * as unsent from "./unsent.js";
import { Stage } from "./unsent.js";

/** @import { Form } from "./form.js" */

const REFUSALS = [400, 413]; // the same upload would be refused again, even in the smallest parts

/** The drafts for whose queued items the campaign had no room. They stay queued, since the organizer can make some. */
const full = new Set();

/** Return whether an item's campaign had no room for it when the page last asked. */
export const lacksRoom = (item) => full.has(item.draft);

/**
 * Find the drafts that have queued items for an open campaign, and return the first such item of each.
 * @param {Form} form
 * @param {boolean} evenIfFull Whether to include those for which there was no room.
 */
export function waitingDrafts(form, evenIfFull = false) {
  const waiting = unsent.all.filter((item) => unsent.isSubmitted(item) && personWith(item.account));
  return unsent.firstOfEachDraft(waiting).filter((item) => form.isOpen(item) && (evenIfFull || !lacksRoom(item)));
}

/**
 * Send what is queued. What fails stays queued for the next call, and holds up no other draft.
 *
 * @param {Form} form Must have the latest campaigns.
 * @param {boolean} evenIfFull Whether to ask again for room where there was none.
 */
export async function sendQueued(form, evenIfFull) {
  showText("sending", ""); // the campaign of an earlier failure may have closed, and then nothing is tried again
  for (const first of waitingDrafts(form, evenIfFull)) {
    try {
      showText("sending", t("Uploading …"));
      do await sendBatch(first);
      while (waitingDrafts(form).some(({ draft }) => draft === first.draft));
      showText("sending", "");
    } catch (error) {
      showText("sending", `${error.message} ${t("This page tries again by itself.")}`);
    }
  }
}

/** Send as many of a draft's items as one submission takes, since a campaign has a limited number of those. */
async function sendBatch({ draft, account, campaign }) {
  const person = personWith(account);
  const fetchRoom = async () => (await getJson(`/data/campaigns/${campaign.number}/admission`, person)).room;
  const room = Math.min(await fetchRoom(), campaign.max_items);
  full.delete(draft);
  await unsent.load(); // another tab may have sent them meanwhile
  const [queued, interrupted] = [unsent.inDraft(draft, Stage.QUEUED), unsent.inDraft(draft, Stage.SENDING)];
  const items = interrupted.length > 0 ? interrupted : queued.slice(0, room);
  if (items.length === 0) {
    if (queued.length > 0) full.add(draft);
    return unsent.load(); // which draws them again
  }
  await unsent.save(items, { stage: Stage.SENDING });
  try {
    const receipt = await upload(await withCurrentIndices(items, person), { campaign: campaign.number }, person);
    const record = describeSubmission(items, { ...receipt, account });
    await records.add(record, items);
    await records.markReceived(record);
    if (account === currentAccount) showText("data-status", t("Thank you. Your submission is listed below."));
  } catch (error) {
    if (!(REFUSALS.includes(error.status) || error.isHeldBack)) throw error;
    const hasLostRoom = !error.isHeldBack && (await fetchRoom()) < items.length; // to others, during the upload
    const changes = hasLostRoom ? { stage: Stage.QUEUED } : { stage: Stage.DRAFT, refusal: error.message };
    await unsent.save(unsent.inDraft(draft, Stage.SENDING), changes);
  }
}

/**
 * Return items with the indices that their prompts have on the host now. One that has restored an older backup may have
 * given an index to another sentence, under which the recording must not be stored.
 */
async function withCurrentIndices(items, person) {
  const [{ campaign }] = items;
  if (!campaign.has_prompts) return items;
  const hashes = items.map((item) => item.prompt.hash);
  const indices = await post(`/data/campaigns/${campaign.number}/matches`, {}, JSON.stringify(hashes), person);
  if (indices.includes(null)) {
    const message = t("The organizer's computer has lost one of these sentences. Ask them to add it again.");
    throw Object.assign(new Error(message), { isHeldBack: true });
  }
  return items.map((item, at) => ({ ...item, prompt: { ...item.prompt, index: indices[at] } }));
}
