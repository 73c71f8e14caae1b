// Writing down the recordings that wait for a text, or correcting a model's draft. Only a host's page offers this.

import { at, field, h, reporting, showText } from "../dom.js";
import { postJson } from "../request.js";
import { t, translateDefault } from "../words.js";
import { playButton, stopPlaying } from "./audio.js";
import { parsePreviews } from "./items.js";
import { transcriptField } from "./transcript.js";

const STATUS = "write-status";
const GONE = 410; // the part needs this person no more
const ask = (action, more = {}) => postJson("/texts", { action, ...more });

let isSending = false;

/** Connect the section's controls. */
export function mountWriting() {
  at("write").addEventListener("click", reporting(STATUS, showNext));
  at("writing-collection").addEventListener("change", reporting(STATUS, showNext));
}

/** Show the section if the person may write, with the collections that have recordings for that. */
export async function refreshWriting() {
  const { collections, written } = await ask("status");
  const menu = field("writing-collection");
  const numbers = collections.map((each) => each.number).join();
  at("writing").hidden = collections.length === 0;
  if (collections.length) at("data-note").textContent = ""; // it would say that there is no work
  menu.hidden = collections.length < 2;
  showCount(written);
  if (numbers === menu.dataset.numbers) return; // replacing the options would close a menu that is open
  menu.dataset.numbers = numbers;
  const option = ({ number, title }) =>
    h("option", { value: number, selected: String(number) === menu.value }, translateDefault(title));
  menu.replaceChildren(...collections.map(option));
}

function showCount(count) {
  showText("written", count ? t("Recordings that you have written down: {count}.", { count }) : "");
}

async function showNext() {
  stopPlaying();
  at("part").replaceChildren();
  at("write").hidden = true;
  try {
    const collection = Number(field("writing-collection").value);
    const part = await ask("next", { collection });
    if (!part.ticket) return t("No recording needs your ear right now. Try again later.");
    at("part").replaceChildren(editor(collection, part));
    return "";
  } finally {
    at("write").hidden = at("part").hasChildNodes();
  }
}

/** Send an answer, and go on to the next part. If the host is out of reach, the text stays for another try. */
async function answer(fields) {
  if (isSending) return "";
  isSending = true;
  try {
    showCount((await ask("write", fields)).written);
    return await showNext();
  } catch (error) {
    if (error.status === GONE) await showNext();
    throw error;
  } finally {
    isSending = false;
  }
}

function editor(collection, { ticket, clip, text, is_draft: isDraft, letters, instructions }) {
  const { area, element } = transcriptField(text, letters);
  const play = playButton(parsePreviews([{ clip }])[0].clip, STATUS);
  const choice = (title, read, kind) => {
    const click = reporting(STATUS, () => answer({ collection, ticket, text: read() }));
    return h("button", { type: "button", class: kind, click }, title);
  };
  const save = choice("", () => area.value, false);
  const noWords = choice(t("It has no words"), () => "", "secondary");
  const skip = choice(t("I cannot tell"), () => null, "secondary");
  const hint = h("p", { class: "quiet" }, t("First play the recording to its end."));
  const update = () => {
    const isHeard = play.classList.contains("heard");
    save.textContent = text && area.value === text ? t("It is right") : t("Save my text");
    save.disabled = !isHeard || !area.value.trim();
    noWords.disabled = !isHeard;
    hint.style.visibility = isHeard ? "hidden" : ""; // the buttons must not move under a finger
  };
  update();
  const origin = isDraft
    ? t("A model has guessed this. Mend its mistakes.")
    : t("Somebody has written this. Check it.");
  const rules = instructions && h("p", { class: "cell", dir: "auto" }, instructions);
  const controls = [rules, play, text && h("p", { class: "quiet" }, origin), element, hint, save];
  return h("div", { input: update, "hydra-heard": update }, controls, h("div", { class: "row" }, noWords, skip));
}
