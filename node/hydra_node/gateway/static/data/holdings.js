// What a host holds of the current person, as gateway/people/given.py lists it, and how this browser keeps that true.
// A host that is restored from an older backup has lost the later uploads and withdrawals. So the browser keeps a copy
// of what it has sent until that is scored, and withdrawals.js remembers for good what was withdrawn here.

import { currentAccount } from "../person.js";
import { getJson } from "../request.js";
import { get, set } from "../vendor/idb-keyval.js";
import { t } from "../words.js";
import * as records from "./records.js";
import { compare, dueKeys, listingKey, loadPending, note, send } from "./withdrawals.js";

/** @import { Preview } from "./items.js" */
/** @typedef {{key: string, cells: Preview[], state: string, reason: string}} GivenItem */
/**
 * @typedef {object} Upload
 * @property {string[]} commitments
 * @property {GivenItem[]} items Of a withdrawn upload, those that can be brought back.
 * @property {boolean} is_final Whether it is scored.
 * @property {string} withdrawal The ID of its withdrawal, or "".
 * @property {number} undo_until
 * @property {boolean} [has_no_undo] Whether withdrawing its items would be final.
 */
/** @typedef {{number: number, title: string, media: string[], has_media_prompts?: boolean, uploads: Upload[]}} Collection */

const LISTING = listingKey(currentAccount);

/** @type {{version: string, collections: Collection[]}} */
let listing = { version: "", collections: [] };
/** The keys of the items whose withdrawal the host has yet to learn of. */
export let pending = new Set();
let hasFailed = false;
/** Settles when the latest exchange with the host has ended. An older list must not overtake a change. */
let exchanging = Promise.resolve();

/** Return the collections to which the person has given, as last seen. */
export const collections = () => listing.collections;

/** Return how many items the person has withdrawn that the host is not known to have let go. */
export const countUnsent = () => collections().flatMap((each) => dueKeys(each, pending)).length;

/** Return whether the latest `refresh` has failed, or the host lists an item that the person has withdrawn. */
export function isBehind() {
  return hasFailed || countUnsent() > 0;
}

/** Read what the last visit has stored, which is all that there is without a connection. */
export async function load() {
  listing = (await get(LISTING)) ?? listing;
  pending = await loadPending(currentAccount);
}

/** Fetch the host's list, tell the host of the withdrawals that it lacks, and take back the items that it has lost. */
export const refresh = () => inTurn(() => reconcile());

/** Note that the person withdraws these items. The next `refresh` that has a connection tells the host. */
export async function withdraw(items) {
  pending = await note(currentAccount, items);
}

/** Bring the items of a collection's withdrawn uploads back. */
export function undo(collection, uploads) {
  const ids = uploads.map(({ withdrawal }) => withdrawal);
  return inTurn(() => send("undo", collection, ids).finally(() => reconcile()));
}

function inTurn(action) {
  const result = exchanging.then(action);
  exchanging = result.catch(() => {}); // the caller gets the error
  return result;
}

async function fetchListing() {
  const changed = await getJson(`/data/given?known=${listing.version}`);
  listing = changed ?? listing;
  if (changed) await set(LISTING, listing);
}

async function reconcile(mayTell = true) {
  const sent = await records.all(); // first, or one that another tab sends meanwhile would look lost
  hasFailed = true;
  await fetchListing();
  hasFailed = false;
  for (const record of sent) await settle(record);
  pending = await compare(currentAccount, collections());
  if (!mayTell || countUnsent() === 0) return;
  for (const collection of collections()) await send("withdraw", collection, dueKeys(collection, pending));
  await reconcile(false);
}

/**
 * Delete the record of something that this browser has sent, with its copy of the items, once it has served.
 * @param {records.Submission} record
 */
async function settle(record) {
  const uploads = collections().flatMap((each) => each.uploads);
  const upload = uploads.find(({ commitments }) => commitments.includes(record.commitment));
  if (record.draft && !record.isReceived && upload) await records.markReceived(record); // the page was closed just then
  if (record.isWithdrawn) {
    // Only earlier releases have noted a withdrawal in this way. The record stays until the items' keys are known.
    if (!upload?.items.length) return;
    await withdraw(upload.items);
    await records.forget(record);
  } else if (!upload) {
    await records.giveBack(record, t("The host has lost some items, which this device has kept. Submit them again."));
  } else if (upload.is_final) {
    await records.forget(record);
  }
}
