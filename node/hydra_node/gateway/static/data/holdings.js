// What a host holds of the current person, as gateway/people/given.py lists it, and how this browser keeps that true.
// A host that is restored from an older backup has lost the later uploads and withdrawals. So the browser keeps a copy
// of what it has sent until that is scored, and remembers for good what was withdrawn here.

import { currentAccount } from "../person.js";
import { getJson, postJson } from "../request.js";
import { get, set, update } from "../vendor/idb-keyval.js";
import { t } from "../words.js";
import * as records from "./records.js";

/** @import { Preview } from "./items.js" */
/** @typedef {{key: string, cells: Preview[], state: string, reason: string}} GivenItem */
/**
 * @typedef {object} Upload
 * @property {string[]} commitments
 * @property {GivenItem[]} items Of a withdrawn upload, those that can be brought back.
 * @property {boolean} is_final Whether it is scored.
 * @property {string} withdrawal The ID of its withdrawal, or "".
 * @property {number} undo_until
 */
/** @typedef {{number: number, title: string, media: string[], uploads: Upload[]}} Collection */

const LISTING = `given ${currentAccount}`;
/** Maps the key of each item that was withdrawn here to the ID of its withdrawal, or to `PENDING`. */
const WITHDRAWN = `withdrawn ${currentAccount}`;
const PENDING = "pending";
const MAX_NAMES = 150; // so many fit into a request

/** @type {{version: string, collections: Collection[]}} */
let listing = { version: "", collections: [] };
/** The keys of the items whose withdrawal the host has yet to learn of. */
export let pending = new Set();
let hasFailed = false;
/** Settles when the latest exchange with the host has ended. An older list must not overtake a change. */
let exchanging = Promise.resolve();

/** Return the collections to which the person has given, as last seen. */
export const collections = () => listing.collections;

/** Return the items of a collection that are not withdrawn. */
export const presentItems = ({ uploads }) => uploads.filter((each) => !each.withdrawal).flatMap(({ items }) => items);

/** Return whether the latest `refresh` has failed, or the host lists an item that the person has withdrawn. */
export function isBehind() {
  return hasFailed || collections().some((each) => presentItems(each).some(({ key }) => pending.has(key)));
}

/** Read what the last visit has stored, which is all that there is without a connection. */
export async function load() {
  listing = (await get(LISTING)) ?? listing;
  await changeWithdrawn(() => {});
}

/** Fetch the host's list, tell the host of the withdrawals that it lacks, and take back the items that it has lost. */
export const refresh = () => inTurn(() => reconcile());

/** Note that the person withdraws these items. The next `refresh` that has a connection tells the host. */
export function withdraw(items) {
  return changeWithdrawn((withdrawn) => {
    for (const { key } of items) withdrawn.set(key, PENDING);
  });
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

async function send(action, { number }, names) {
  for (let start = 0; start < names.length; start += MAX_NAMES) {
    await postJson(`/data/given/${action}`, { collection: number, names: names.slice(start, start + MAX_NAMES) });
    dispatchEvent(new Event("hydra-given"));
  }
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
  await changeWithdrawn(compare);
  const due = collections().map((each) => presentItems(each).filter(({ key }) => pending.has(key)));
  if (!mayTell || due.flat().length === 0) return;
  for (const [index, collection] of collections().entries()) {
    const keys = due[index].map(({ key }) => key);
    await send("withdraw", collection, keys);
  }
  await reconcile(false);
}

/** Bring the remembered withdrawals up to date with the host's list. Those that the host lacks become pending. */
function compare(withdrawn) {
  for (const collection of collections()) {
    const known = new Set(collection.uploads.map(({ withdrawal }) => withdrawal));
    const present = new Set(presentItems(collection).map(({ key }) => key));
    for (const { items, withdrawal } of collection.uploads) {
      for (const { key } of items.filter((item) => withdrawn.has(item.key))) {
        if (!present.has(key)) withdrawn.set(key, withdrawal);
        // The host knows the withdrawal, and has the item again. So it was undone, perhaps in another browser.
        else if (known.has(withdrawn.get(key))) withdrawn.delete(key);
        else withdrawn.set(key, PENDING);
      }
    }
  }
}

/** @param {(withdrawn: Map<string, string>) => void} change */
function changeWithdrawn(change) {
  return update(WITHDRAWN, (withdrawn = new Map()) => {
    change(withdrawn);
    pending = new Set([...withdrawn.keys()].filter((key) => withdrawn.get(key) === PENDING));
    return withdrawn;
  });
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
