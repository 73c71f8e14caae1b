// The withdrawals that were made in this browser, and how they reach the host, whoever uses the page by then.
// A host that is restored from an older backup has lost the later ones, so they are remembered after they are sent.

import { currentAccount, knownPeople, personWith } from "../person.js";
import { getJson, postJson } from "../request.js";
import { pollDelay } from "../traffic.js";
import { delMany, get, set, update } from "../vendor/idb-keyval.js";

/** @import { Collection } from "./holdings.js" */
/** @typedef {{account: string, secret: string}} Sender */

const PENDING = "pending";
const MAX_NAMES = 150; // so many fit into a request
/** Lists the people who were forgotten before their withdrawals were sent, each with the `count` of those. */
const LEAVING = "leaving";

/** Return the key under which a person's copy of the host's list is stored. */
export const listingKey = (account) => `given ${account}`;
/** Return the key of the map from each item that a person has withdrawn here to its withdrawal's ID, or to `PENDING`. */
export const withdrawnKey = (account) => `withdrawn ${account}`;

/** Return the items of a collection that are not withdrawn. */
export const presentItems = ({ uploads }) => uploads.filter((each) => !each.withdrawal).flatMap(({ items }) => items);

/** Return the keys of a collection's items that are among the `pending` ones, and that the host still holds. */
export const dueKeys = (collection, pending) =>
  presentItems(collection)
    .map(({ key }) => key)
    .filter((key) => pending.has(key));

const pendingKeys = (withdrawn) => new Set([...withdrawn.keys()].filter((key) => withdrawn.get(key) === PENDING));

/** @returns {Promise<Set<string>>} The keys of the items whose withdrawal the host has yet to learn of. */
export const loadPending = async (account) => pendingKeys((await get(withdrawnKey(account))) ?? new Map());

/** @param {(withdrawn: Map<string, string>) => void} change */
async function changeWithdrawn(account, change) {
  await update(withdrawnKey(account), (withdrawn = new Map()) => {
    change(withdrawn);
    return withdrawn;
  });
  return loadPending(account);
}

/** Note that a person withdraws these items, and return the keys of all pending ones. */
export function note(account, items) {
  return changeWithdrawn(account, (withdrawn) => {
    for (const { key } of items) withdrawn.set(key, PENDING);
  });
}

/**
 * Bring a person's withdrawals up to date with the host's list, and return the keys of those that the host lacks.
 * @param {Collection[]} collections
 */
export function compare(account, collections) {
  return changeWithdrawn(account, (withdrawn) => {
    for (const collection of collections) {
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
  });
}

/** Ask the host to "withdraw" the items with these keys, or to "undo" the withdrawals with these IDs. */
export async function send(action, { number }, names, person = undefined) {
  for (let start = 0; start < names.length; start += MAX_NAMES) {
    const change = { collection: number, names: names.slice(start, start + MAX_NAMES) };
    await postJson(`/data/given/${action}`, change, undefined, person);
    dispatchEvent(new Event("hydra-given"));
  }
}

/** Return how many withdrawals of a person whom this browser knows are not sent yet. */
export async function countUnsent(account) {
  const [listing, pending] = [await get(listingKey(account)), await loadPending(account)];
  return (listing?.collections ?? []).flatMap((each) => dueKeys(each, pending)).length;
}

const leavers = async () => (await get(LEAVING)) ?? [];
const without = (people, account) => people.filter((each) => each.account !== account);

/**
 * Keep the secret of a person who is about to be forgotten, for nothing but sending `count` withdrawals.
 * @param {Sender} person
 */
export function sendAfterLeaving({ account, secret }, count) {
  return update(LEAVING, (people = []) => [...without(people, account), { account, secret, count }]);
}

/** Return the people other than the current one who have withdrawals to send, each with their `count`. */
async function othersWaiting() {
  const known = [];
  for (const person of knownPeople()) known.push({ ...person, count: await countUnsent(person.account) });
  // Whoever has come back may have a newer link.
  const left = (await leavers()).map((each) => ({ ...each, ...personWith(each.account) }));
  const stayed = known.filter(({ account, count }) => count > 0 && !left.some((each) => each.account === account));
  return [...without(stayed, currentAccount), ...left];
}

/** @param {Sender} person */
async function sendFor(person) {
  const { account } = person;
  const fetchListing = () => getJson("/data/given", person);
  const { collections } = await fetchListing();
  const pending = await compare(account, collections);
  for (const collection of collections) await send("withdraw", collection, dueKeys(collection, pending), person);
  const listing = await fetchListing();
  await compare(account, listing.collections);
  if (personWith(account)) await set(listingKey(account), listing);
  else await delMany([withdrawnKey(account)]);
  await update(LEAVING, (people = []) => without(people, account));
}

/**
 * While the page is open, send the withdrawals of all who have made way for another person, or have been forgotten.
 * @param {(count: number) => void} onCount Called with the number of those that are not sent yet.
 */
export async function keepSendingForOthers(onCount) {
  let wake = () => {};
  addEventListener("online", () => wake());
  const report = async () => {
    const waiting = await othersWaiting();
    onCount(waiting.reduce((sum, { count }) => sum + count, 0));
    return waiting;
  };
  while (true) {
    const woken = new Promise((resolve) => {
      wake = () => resolve(undefined);
    });
    for (const person of await report()) {
      await sendFor(person).catch((error) => console.warn("A withdrawal stays listed as not sent:", error));
      await report();
    }
    await Promise.race([woken, new Promise((resolve) => setTimeout(resolve, pollDelay()))]);
  }
}
