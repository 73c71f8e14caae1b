// Writing down the recordings that wait for a text, or correcting a model's draft. Only a host's page offers this.
// A text is kept in this browser from its first letter until the host has it. The sound is not, and is fetched again.

import { at, field, h, reporting, showText } from "../dom.js";
import { postJson } from "../request.js";
import { keepTyped, loadTyped } from "../typed.js";
import { t, translateDefault } from "../words.js";
import { playButton, stopPlaying } from "./audio.js";
import { parsePreviews } from "./items.js";
import { transcriptField } from "./transcript.js";

/**
 * @typedef {object} Begun A text that the host does not have.
 * @property {number} collection
 * @property {string} ticket
 * @property {string} text
 * @property {boolean} [isSetAside] Whether the person has then answered without it, which they may undo.
 */

const STATUS = "write-status";
const BEGUN = "transcripts";
const GONE = 410; // the part needs this person no more
const MAX_SET_ASIDE = 5; // as many answers as the host lets a person change
const ask = (action, more = {}) => postJson("/texts", { action, ...more });
const clipOf = (ticket) => ticket.split(" ")[0];
const chosenCollection = () => Number(field("writing-collection").value);

let isBusy = false;
let hasResumed = false;

/** @returns {Begun[]} The latest first. */
const begunTexts = () => loadTyped(BEGUN) ?? [];
const begunFor = (ticket) => begunTexts().find((each) => clipOf(each.ticket) === clipOf(ticket));

/** Replace what is kept for the part of a ticket with a `Begun`, or with nothing. */
function keep(ticket, begun = undefined) {
  const all = [begun, ...begunTexts().filter((each) => clipOf(each.ticket) !== clipOf(ticket))].filter(Boolean);
  const stale = all.filter((each) => each.isSetAside).slice(MAX_SET_ASIDE);
  const kept = all.filter((each) => !stale.includes(each));
  keepTyped(BEGUN, kept.length > 0 ? kept : null);
}

/** Return an event listener that runs an action unless another one is running, and shows its outcome. */
function oneAtATime(action) {
  return reporting(STATUS, async () => {
    if (isBusy) return "";
    isBusy = true;
    try {
      return await action();
    } finally {
      isBusy = false;
      at("write").hidden = at("part").hasChildNodes();
    }
  });
}

/** Connect the section's controls. */
export function mountWriting() {
  at("write").addEventListener("click", oneAtATime(showAny));
  // Not one at a time, or the menu could name another collection than that of the part.
  at("writing-collection").addEventListener("change", reporting(STATUS, showNext));
}

/** Show the section if the person may write, with the collections that have recordings for that. */
export async function refreshWriting() {
  const { collections, written } = await ask("status");
  at("writing").hidden = collections.length === 0;
  if (collections.length) at("data-note").textContent = ""; // it would say that there is no work
  showCount(written);
  fillMenu(collections);
  if (hasResumed || collections.length === 0) return;
  hasResumed = true;
  const isOffered = ({ collection }) => collections.some(({ number }) => number === collection);
  const begun = begunTexts().find((each) => !each.isSetAside && isOffered(each));
  if (!begun) return showRecent(chosenCollection());
  field("writing-collection").value = String(begun.collection);
  await oneAtATime(showNext)(new Event("resume"));
}

function fillMenu(collections) {
  const menu = field("writing-collection");
  const numbers = collections.map((each) => each.number).join();
  menu.hidden = collections.length < 2;
  if (numbers === menu.dataset.numbers) return; // replacing the options would close a menu that is open
  menu.dataset.numbers = numbers;
  const option = ({ number, title }) =>
    h("option", { value: number, selected: String(number) === menu.value }, translateDefault(title));
  menu.replaceChildren(...collections.map(option));
}

function showCount(count) {
  showText("written", count ? t("Recordings that you have written down: {count}.", { count }) : "");
}

/** Show a part of the chosen collection or, if that has none, of any other one. */
async function showAny() {
  const menu = field("writing-collection");
  const chosen = menu.value;
  for (const number of new Set([chosen, ...menu.dataset.numbers.split(",")])) {
    menu.value = number;
    await showNext();
    if (at("part").hasChildNodes()) return "";
  }
  menu.value = chosen;
  await showRecent(chosenCollection());
  return t("No recording needs your ear right now. Try again later.");
}

/** Show the chosen collection's part whose text is begun, or else its next one. */
async function showNext() {
  const collection = chosenCollection();
  const begun = begunTexts().find((each) => each.collection === collection && !each.isSetAside);
  stopPlaying();
  at("part").replaceChildren();
  at("write").hidden = true;
  try {
    await showRecent(collection);
    const part = await (begun ? ask("again", { collection, ticket: begun.ticket }) : ask("next", { collection }));
    if (collection !== chosenCollection()) return "";
    if (part.ticket) {
      at("part").replaceChildren(editor(collection, part));
      return "";
    }
    if (at("writing-collection").hidden) return t("No recording needs your ear right now. Try again later.");
    return t("This collection needs no more from you right now. Get a recording from another one.");
  } catch (error) {
    throw begun && error.status === GONE ? giveUp(begun.ticket, error) : error;
  } finally {
    at("write").hidden = at("part").hasChildNodes();
  }
}

/** Stop keeping a text that the host no longer takes, and return an error that shows it, so that it can be copied. */
function giveUp(ticket, cause) {
  const text = begunFor(ticket)?.text;
  keep(ticket);
  return text ? new Error(`${cause.message} ${t("You had written: {text}", { text })}`, { cause }) : cause;
}

/** List the answers that the person can still change. */
async function showRecent(collection) {
  const { answers } = await ask("recent", { collection });
  const entry = ({ clip, text }) => {
    const click = oneAtATime(async () => {
      const part = await ask("again", { collection, clip });
      stopPlaying();
      at("part").replaceChildren(editor(collection, part));
      at("part").scrollIntoView({ block: "center" });
    });
    const said = text || (text === "" ? t("It has no words") : t("I cannot tell"));
    const label = h("div", { class: "verdict", dir: "auto" }, said);
    label.classList.toggle("quiet", !text);
    const change = h("button", { type: "button", class: "secondary", click }, text ? t("Change") : t("Undo"));
    return h("li", {}, h("div", { class: "controls" }, label, change));
  };
  at("recent").hidden = answers.length === 0;
  at("recent-answers").replaceChildren(...answers.map(entry));
}

/** Send an answer, and go on to the next part. If the host is out of reach, the text stays for another try. */
async function answer(fields) {
  const { ticket, text } = fields;
  try {
    showCount((await ask("write", fields)).written);
  } catch (error) {
    if (error.isUnreachable) throw new Error(t("No answer came. Your text is kept here. Try again."), { cause: error });
    if (error.status !== GONE) throw error;
    const refusal = giveUp(ticket, error);
    await showNext();
    throw refusal;
  }
  const begun = begunFor(ticket);
  keep(ticket, begun && !text ? { ...begun, isSetAside: true } : undefined);
  return showNext().catch((cause) => {
    throw new Error(`${t("Your answer is saved.")} ${cause.message}`, { cause });
  });
}

function editor(collection, part) {
  const { ticket, clip, text, is_draft: isDraft, letters, instructions, own_text: ownText } = part;
  const { area, element } = transcriptField(begunFor(ticket)?.text ?? (ownText || text), letters);
  const play = playButton(parsePreviews([{ clip }])[0].clip, STATUS);
  const choice = (title, read, kind) => {
    const click = oneAtATime(() => answer({ collection, ticket, text: read() }));
    return h("button", { type: "button", class: kind, click }, title);
  };
  const save = choice("", () => area.value, false);
  const noWords = choice(t("It has no words"), () => "", "secondary");
  const skip = choice(t("I cannot tell"), () => null, "secondary");
  const hint = h("p", { class: "quiet" }, t("First play the recording to its end."));
  const update = () => {
    const isHeard = part.is_heard || play.classList.contains("heard");
    save.textContent = text && area.value === text ? t("It is right") : t("Save my text");
    save.disabled = !isHeard || !area.value.trim();
    noWords.disabled = !isHeard;
    hint.style.visibility = isHeard ? "hidden" : ""; // the buttons must not move under a finger
  };
  update();
  const keepText = (begun) => keep(ticket, begun ? { collection, ticket, text: begun } : undefined);
  keepText(begunFor(ticket)?.text); // which is then no longer set aside
  area.addEventListener("input", () => keepText(area.value));
  const origin = isDraft
    ? t("A model has guessed this. Mend its mistakes.")
    : t("Somebody has written this. Check it.");
  const rules = instructions && h("p", { class: "cell", dir: "auto" }, instructions);
  const controls = [rules, play, text && !ownText && h("p", { class: "quiet" }, origin), element, hint, save];
  return h("div", { input: update, "hydra-heard": update }, controls, h("div", { class: "row" }, noWords, skip));
}
