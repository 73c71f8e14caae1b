// On a host's page, the list of what the person has given, with what became of each item, and ways to withdraw it.

import { askVisitor, at, h, reporting, showText } from "../dom.js";
import { formatTime } from "../format.js";
import { currentPerson } from "../person.js";
import { getJson } from "../request.js";
import { t, translateDefault } from "../words.js";
import { fetchingPlayButton, stopPlaying } from "./audio.js";
import * as holdings from "./holdings.js";
import { listEntry, parsePreviews, showCells } from "./items.js";
import { showUnsentCount } from "./leftovers.js";
import { describeReason } from "./reasons.js";
import * as unsent from "./unsent.js";
import { Stage } from "./unsent.js";
import { presentItems } from "./withdrawals.js";

/** @import { Collection, GivenItem } from "./holdings.js" */

const SHOWN_AT_ONCE = 10; // a speaker gives hundreds
const STATUS = "given-status";

/** How many entries each list shows, by its name, once the person has asked for more. */
const lengths = new Map();
/** The photos that were fetched, by their path. */
const photos = new Map();

const mayUndo = () => currentPerson()?.state !== "removed";
const button = (text, action, attributes = {}) =>
  h("button", { type: "button", class: "secondary", click: reporting(STATUS, action), ...attributes }, text);

/** Ask the host what it holds, and draw the list, also if there is no answer. */
export async function refreshGiven() {
  await holdings.refresh().finally(showGiven);
  showText(STATUS, "");
}

/** Draw the list as it was last fetched. */
export function showGiven() {
  showUnsentCount();
  const listed = holdings.collections().filter(({ uploads }) => uploads.some(({ items }) => items.length > 0));
  // Replacing the buttons at each poll could swallow a tap.
  const key = JSON.stringify([listed, [...holdings.pending], [...lengths], mayUndo()]);
  if (key === at("submitted").dataset.key) return;
  at("submitted").dataset.key = key;
  at("submissions").hidden = listed.length === 0;
  const holding = listed.filter((each) => keptItems(each).length > 0);
  const all = holding.length > 1 ? [button(t("Withdraw all that I have given"), () => withdrawAll(holding))] : [];
  at("submitted").replaceChildren(...listed.reverse().map(article), ...all);
}

const keptItems = (collection) => presentItems(collection).filter(({ key }) => !holdings.pending.has(key));

/** @param {Collection} collection */
function article(collection) {
  const items = keptItems(collection).reverse();
  const leftOut = items.filter(({ state }) => state === "left_out");
  const ordered = [...leftOut, ...items.filter(({ state }) => state !== "left_out")];
  const waiting = presentItems(collection).length - items.length;
  const notice = t("Being withdrawn: {count}. This needs a connection.", { count: waiting });
  return h(
    "article",
    {},
    h("h3", {}, h("bdi", {}, translateDefault(collection.title))),
    items.length > 0 && h("p", { class: "summary" }, summary(collection, items.length, leftOut.length)),
    list(`given ${collection.number}`, ordered, (item) => entry(collection, item)),
    items.length > 1 && button(t("Withdraw all of these"), () => withdrawAll([collection])),
    waiting > 0 && h("p", {}, notice),
    withdrawals(collection),
  );
}

/** @param {Collection} collection */
function summary({ uploads }, total, leftOut) {
  const isJudged = (upload) => upload.is_final && upload.items.every((item) => item.state !== "received");
  if (uploads.every((each) => each.withdrawal || isJudged(each)))
    return t("{count} of {total} accepted.", { count: total - leftOut, total });
  const parts = [t("The organizer has it."), t("Items: {count}.", { count: total })];
  return [...parts, leftOut ? t("Left out: {count}.", { count: leftOut }) : ""].join(" ");
}

/** Return a list of what `draw` makes of the first few values, and a button that shows more. */
function list(name, values, draw) {
  const length = lengths.get(name) ?? SHOWN_AT_ONCE;
  const showMore = () => {
    lengths.set(name, 3 * length);
    showGiven();
  };
  const entries = h("ul", { class: "items given" }, values.slice(0, length).map(draw));
  return h("div", {}, entries, values.length > length && button(t("Show more"), showMore));
}

/**
 * @param {Collection} collection
 * @param {GivenItem} item
 */
function entry(collection, item) {
  const controls = [
    verdict(item),
    ownPlayButton(collection, item),
    button(t("Withdraw"), () => withdrawOne(collection, item)),
  ];
  const element = listEntry(item.cells, h("div", { class: "controls" }, controls));
  if (collection.media.includes("image")) showPhotos(element, pathOf(collection, item));
  return element;
}

const pathOf = ({ number }, { key }) => `/data/given/${number}/${key}`;
const fetchCells = async (path) => parsePreviews(await getJson(path));

/** Return a button that plays the last recording at a path. An answer follows a recording that the sponsor has supplied. */
function lastClipButton(path, title = undefined) {
  return fetchingPlayButton(async () => (await fetchCells(path)).filter((cell) => cell.clip).pop().clip, STATUS, title);
}

const ownPlayButton = (collection, item) =>
  collection.media.includes("audio") && lastClipButton(pathOf(collection, item));

async function showPhotos(element, path) {
  // Without the recordings that come with them, which would fill the memory.
  if (!photos.has(path))
    photos.set(
      path,
      fetchCells(path).then((cells) => cells.filter((cell) => cell.image)),
    );
  try {
    element.prepend(...showCells(await photos.get(path)));
  } catch (error) {
    photos.delete(path);
    element.prepend(h("div", { class: "cell quiet" }, error.message));
  }
}

/** Return the elements that tell which item was withdrawn. The host no longer gives out its own recording or photo. */
function showWithdrawn(collection, item) {
  if (!collection.has_media_prompts) return showCells(item.cells);
  const path = `${pathOf(collection, item)}/prompt`;
  const hasPictures = collection.media.includes("image");
  const prompt = h("div", {}, !hasPictures && lastClipButton(path, t("Hear the question")));
  if (hasPictures) showPhotos(prompt, path);
  return [prompt, ...showCells(item.cells)];
}

/** @param {GivenItem} item */
function verdict({ state, reason }) {
  if (state === "accepted") return h("div", { class: "verdict good" }, t("Accepted"));
  if (state === "received") return h("div", { class: "verdict quiet" }, t("Received"));
  return h("div", { class: "verdict bad" }, t("Left out: {reason}", { reason: describeReason(reason) }));
}

/** @param {Collection} collection */
function withdrawals(collection) {
  const uploads = collection.uploads.filter(({ withdrawal, items }) => withdrawal && items.length > 0);
  if (uploads.length === 0) return null;
  uploads.reverse().sort((a, b) => b.undo_until - a.undo_until);
  const undo = (some) => holdings.undo(collection, some).finally(showGiven);
  const draw = (upload) => {
    const time = formatTime(upload.undo_until - Date.now() / 1000);
    const deadline = h("div", { class: "verdict quiet" }, t("Will be erased for good on {time}", { time }));
    const controls = h("div", { class: "controls" }, deadline, mayUndo() && button(t("Undo"), () => undo([upload])));
    const cells = upload.items.flatMap((item) => showWithdrawn(collection, item));
    return h("li", { class: "text" }, cells, controls);
  };
  const count = uploads.flatMap(({ items }) => items).length;
  return h(
    "div",
    { class: "withdrawn" },
    h("h4", {}, t("You have withdrawn: {count}", { count })),
    list(`withdrawn ${collection.number}`, uploads, draw),
    uploads.length > 1 && mayUndo() && button(t("Undo all"), () => undo(uploads)),
  );
}

/** Say whether withdrawing some items of these collections can be undone. */
function describeUndo(collections, items) {
  const final = collections.flatMap(({ uploads }) => uploads.filter((each) => each.has_no_undo && !each.withdrawal));
  const keys = new Set(final.flatMap((each) => each.items).map(({ key }) => key));
  const count = items.filter(({ key }) => keys.has(key)).length;
  if (!mayUndo() || count === items.length) return t("This is final. You cannot undo it.");
  const promise = t("You can undo this for seven days, unless the organizer erases it sooner.");
  if (count === 0) return promise;
  return `${promise} ${t("For {count} of them it is final, since you have brought them back too often.", { count })}`;
}

function confirmWithdrawal(question, yes, undo, shown = []) {
  const effects = [
    t("It is left out of all later training. Older backups, downloads and trained models cannot be recalled."),
    undo,
  ];
  return askVisitor(question, [...shown, ...effects.map((text) => h("p", {}, text))], { yes });
}

async function withdrawOne(collection, item) {
  const shown = h("blockquote", { class: "picked" }, showCells(item.cells), ownPlayButton(collection, item));
  if (collection.media.includes("image")) showPhotos(shown, pathOf(collection, item));
  const undo = describeUndo([collection], [item]);
  const isConfirmed = await confirmWithdrawal(t("Withdraw this?"), t("Yes, withdraw it"), undo, [shown]);
  stopPlaying();
  if (isConfirmed) await withdraw([item]);
}

/** @param {Collection[]} chosen */
async function withdrawAll(chosen) {
  const numbers = chosen.map(({ number }) => number);
  const items = chosen.flatMap(keptItems);
  const [count, undo] = [items.length, describeUndo(chosen, items)];
  if (!(await confirmWithdrawal(t("Withdraw all {count} items?", { count }), t("Yes, withdraw them"), undo))) return;
  // What is queued would arrive right afterward.
  const queued = unsent.ownedBy().filter((item) => unsent.isSubmitted(item) && numbers.includes(item.campaign.number));
  await unsent.save(queued, { stage: Stage.DRAFT });
  const latest = holdings.collections().filter(({ number }) => numbers.includes(number));
  await withdraw(latest.flatMap(keptItems));
}

async function withdraw(items) {
  await holdings.withdraw(items);
  showGiven();
  await refreshGiven().catch((error) => {
    if (!error.isUnreachable) throw error; // otherwise, the list says that they wait for a connection
  });
}
