// Dictating to the model that a host's organizer has shared. The text exists only in this browser.

import { audioField } from "./data/recorder.js";
import { at, field, h, reporting, showText } from "./dom.js";
import { currentAccount } from "./person.js";
import { getJson, post } from "./request.js";
import { keepTyped, loadTyped } from "./typed.js";
import { delMany, get, set } from "./vendor/idb-keyval.js";
import { t } from "./words.js";

const STATUS = "dictation-status";
const TEXT = "dictated";
/** The key of the recording that is not written down yet. */
const WAITING = `dictating ${currentAccount}`;

/** The text that "Clear" has just removed. */
let cleared = "";

/** Show the text that the last visit has left, and connect its buttons. This needs no connection. */
export function mountDictation() {
  const text = field("dictated");
  showDictated(loadTyped(TEXT) ?? "");
  at("dictation").hidden = !text.value;
  const copy = () => {
    text.select();
    // The newer clipboard needs HTTPS.
    return document.execCommand("copy") ? t("Copied.") : t("Copy the selected text by hand.");
  };
  const clearOrUndo = () => (cleared ? showDictated(cleared) : showDictated("", text.value));
  text.addEventListener("input", () => showDictated(text.value));
  at("copy-dictated").addEventListener("click", reporting(STATUS, copy));
  at("clear-dictated").addEventListener("click", reporting(STATUS, clearOrUndo));
}

function showDictated(text, removed = "") {
  if (field("dictated").value !== text) field("dictated").value = text; // which would move the cursor
  keepTyped(TEXT, text);
  cleared = removed;
  showText("clear-dictated", cleared ? t("Undo") : t("Clear"));
}

/** Show the section while the person may dictate. It stays as long as it holds a text. */
export async function refreshDictation() {
  const { max_samples: maxSamples } = await getJson("/dictation");
  const waiting = await get(WAITING);
  at("dictation").hidden = !maxSamples && !field("dictated").value;
  if (maxSamples && !at("dictation-field").hasChildNodes()) mountRecorder(maxSamples, waiting);
}

function mountRecorder(maxSamples, waiting) {
  // The recording stays until it is written down, so a busy host or a lost connection costs only another tap.
  const transcribe = async () => {
    again.hidden = true;
    const clip = recorder.read();
    showText(STATUS, t("Writing it down …"));
    try {
      await set(WAITING, clip).catch((error) => console.warn("The recording does not outlast a reload:", error));
      const heard = (await post("/dictation", {}, clip)).text;
      if (heard) showDictated(`${field("dictated").value} ${heard}`.trim());
      if (recorder.media() === clip) {
        // Clearing the field would also discard the next recording, if that has begun.
        recorder.show(null);
        await delMany([WAITING]);
      }
      if (!heard) throw new Error(t("The model has heard no words."));
    } finally {
      again.hidden = !recorder.media();
    }
  };
  const recorder = audioField({ shape: [maxSamples] }, null, transcribe, STATUS);
  const again = h("button", { type: "button", hidden: !waiting, click: reporting(STATUS, transcribe) }, t("Try again"));
  if (waiting) recorder.show(waiting);
  at("dictation-field").append(recorder.element, again);
}
