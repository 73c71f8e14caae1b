// The visitor's submissions in IndexedDB, each with a copy of its items until they are delivered.

import { currentAccount } from "../person.js";
import { delMany, get, keys, set, update } from "../vendor/idb-keyval.js";
import { forgetAnswered, rememberAnswered } from "./prompts.js";
import * as unsent from "./unsent.js";

/**
 * @typedef {object} Submission
 * @property {string} commitment Identifies it on the chain.
 * @property {number} campaign
 * @property {string} account The account that signed it, and that alone can withdraw it.
 * @property {import("./items.js").Preview[][]} items
 * @property {number} count The number of its items.
 * @property {number} time When it was made, in seconds since 1970.
 * @property {string} [id] Identifies it at the gateway. Like what follows, it is known only to the browser that sent it.
 * @property {string} [title]
 * @property {string} [draft] The key of the draft that its items came from.
 * @property {boolean} [isReceived] Whether the gateway is known to have accepted it.
 * @property {boolean} [isWithdrawn]
 * @property {boolean} [isForeign] Whether it was made without this gateway, which then does not withdraw it.
 * @property {any} [status] The gateway's answer, which is stored once it is final.
 */

const RECORDS = "records";
const keptKey = ({ commitment }) => `kept ${commitment}`;

/** @returns {Promise<Submission[]>} The latest first. On a host's page, they are those of the current person. */
export async function all() {
  const known = (await get(RECORDS)) ?? [];
  return known.filter(({ account }) => !currentAccount || account === currentAccount);
}

/** Store a submission with its items. What is known about it already stays. */
export async function add(record, items = undefined) {
  const isSame = (each) => each.commitment === record.commitment;
  if (items) await set(keptKey(record), items);
  await update(RECORDS, (known = []) => (known.some(isSame) ? known : [record, ...known]));
  // The gateway's list may have had it first, without its details.
  if (items) await change(record, { ...record, status: undefined });
}

/** Record that the gateway has accepted a submission, and remove its items from the unsent ones. */
export async function markReceived(record) {
  const items = await keptItems(record);
  await rememberAnswered(record.draft, items);
  await unsent.remove(items);
  await change(record, { isReceived: true });
}

/** Put the items of a submission that the gateway has lost back among the unsent ones, even if its campaign is over. */
export async function giveBack(record, refusal) {
  const items = await keptItems(record);
  await unsent.save(items, { stage: unsent.Stage.DRAFT, refusal });
  if (items.length > 0) await forgetAnswered(record.draft, items);
  await forget(record);
}

/** Delete a person's submissions from this browser, and all else whose key ends with their account and is not `spared`. */
export async function forgetAccount(account, spared = []) {
  for (const record of await all()) await forget(record);
  await delMany((await keys()).filter((key) => key.endsWith(account) && !spared.includes(key)));
}

/** Update some fields of a submission's record, both in the given object and in IndexedDB. */
export function change(record, changes) {
  Object.assign(record, changes);
  const apply = (each) => (each.commitment === record.commitment ? { ...each, ...changes } : each);
  return update(RECORDS, (known) => known.map(apply));
}

/** Delete a submission's record, and the copy of its items, from this browser. */
export async function forget(record) {
  await update(RECORDS, (known) => known.filter((each) => each.commitment !== record.commitment));
  await releaseItems(record);
}

/** Return the copy of a submission's items, which is kept so that they can be sent again if the gateway loses them. */
const keptItems = async (record) => (await get(keptKey(record))) ?? [];
/** Delete the copy of a submission's items, once they can no longer be lost. */
export const releaseItems = (record) => delMany([keptKey(record)]);
