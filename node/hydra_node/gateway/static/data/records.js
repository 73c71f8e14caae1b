// The visitor's submissions in IndexedDB, each with a copy of its items until they are delivered.

import { delMany, get, set, update } from "../vendor/idb-keyval.js";

/**
 * @typedef {object} Submission
 * @property {string} commitment Identifies it on the chain.
 * @property {number} campaign
 * @property {string} account The account that signed it, and that alone can withdraw it.
 * @property {import("./items.js").Preview[][]} items
 * @property {string} [id] Identifies it at the gateway. Like what follows, it is known only to the browser that sent it.
 * @property {string} [title]
 * @property {string} [draft] The key of the draft that its items came from.
 * @property {any[]} [groups]
 * @property {boolean} [isReceived] Whether the gateway is known to have accepted it.
 * @property {boolean} [isWithdrawn]
 * @property {any} [status] The gateway's answer, which is stored once it is final.
 */

const RECORDS = "records";
const keptKey = ({ commitment }) => `kept ${commitment}`;

/** @returns {Promise<Submission[]>} The latest first. */
export async function all() {
  return (await get(RECORDS)) ?? [];
}

/** Store a submission, unless it is known. */
export function add(record) {
  const isSame = (each) => each.commitment === record.commitment;
  return update(RECORDS, (known = []) => (known.some(isSame) ? known : [record, ...known]));
}

export function change(record, changes) {
  Object.assign(record, changes);
  const apply = (each) => (each.commitment === record.commitment ? { ...each, ...changes } : each);
  return update(RECORDS, (known) => known.map(apply));
}

export async function forget(record) {
  await update(RECORDS, (known) => known.filter((each) => each.commitment !== record.commitment));
  await releaseItems(record);
}

export const keepItems = (record, items) => set(keptKey(record), items);
export const keptItems = async (record) => (await get(keptKey(record))) ?? [];
export const releaseItems = (record) => delMany([keptKey(record)]);
