// The items that the gateway does not have yet, of all campaigns and of all people who use this browser.
// Each is an entry of its own in IndexedDB, so that two tabs never overwrite each other's. Phones discard background
// tabs, so an item counts only once it is stored.

import { currentAccount } from "../person.js";
import { createStore, delMany, setMany, values } from "../vendor/idb-keyval.js";
import { t } from "../words.js";

/** @import { Item } from "./items.js" */

/** How far an item has come. Only a host's page has the last two stages. */
export const Stage = Object.freeze({
  DRAFT: "draft", // the visitor has not agreed to give it yet
  QUEUED: "queued",
  SENDING: "sending", // it is in an upload that the host may have taken
});

const CHANGED = "hydra-unsent-changed"; // other tabs get an event for localStorage, but none for IndexedDB
const store = createStore("hydra-unsent", "items");

/** @type {Item[]} The oldest first. The window receives a "hydra-unsent" event whenever they have been read. */
export let all = [];

/** Return the items of the person with this account. On a public gateway, all items have the account "". */
export const ownedBy = (account = currentAccount) => all.filter((item) => item.account === account);

/** Return the unsent items of one draft that are in this `Stage`, apart from those that are not added yet. */
export function inDraft(draft, stage) {
  return all.filter((item) => item.draft === draft && item.stage === stage && !item.heldBy);
}

/** Return whether the visitor has tapped Submit for an item, so that the page may send it. */
export const isSubmitted = (item) => item.stage !== Stage.DRAFT;

/** Return the first of each draft's items. */
export function firstOfEachDraft(items) {
  return items.filter((item) => item === items.find((each) => each.draft === item.draft));
}

/** Read all unsent items from IndexedDB into `all`. */
export async function load() {
  all = await values(store);
  dispatchEvent(new Event("hydra-unsent"));
}

/** Store items with these `changes` to their fields, in one transaction. Throws if the device has no space. */
export async function save(items, changes = {}) {
  const entries = items.map((item) => [item.id, { ...item, ...changes }]);
  await setMany(entries, store).catch((cause) => {
    throw new Error(t("This device could not store that. Free some space on it, and try again."), { cause });
  });
  await announceChange();
}

/** Delete these unsent items from the device. */
export async function remove(items) {
  const ids = items.map((item) => item.id);
  await delMany(ids, store);
  await announceChange();
}

async function announceChange() {
  await load();
  try {
    localStorage.setItem(CHANGED, String(Math.random()));
  } catch (error) {
    console.warn("Other tabs learn of the change only when they are shown:", error); // the device is full
  }
}

addEventListener("storage", ({ key }) => key === CHANGED && load());
