// Dictating to the model that a host's organizer has shared. The text exists only in this page's field.

import { audioField } from "./data/recorder.js";
import { at, field, h, reporting, showText } from "./dom.js";
import { getJson, post } from "./request.js";
import { t } from "./words.js";

const STATUS = "dictation-status";

/** Show the section while the person may dictate. It stays as long as it holds a text. */
export async function refreshDictation() {
  const { max_samples: maxSamples } = await getJson("/dictation");
  at("dictation").hidden = !maxSamples && !field("dictated").value;
  if (maxSamples && !at("dictation-field").hasChildNodes()) mount(maxSamples);
}

function mount(maxSamples) {
  const text = field("dictated");
  // The recording stays until it is written down, so a busy host or a lost connection costs only another tap.
  const transcribe = async () => {
    again.hidden = true;
    const clip = recorder.read();
    showText(STATUS, t("Writing it down …"));
    try {
      const heard = (await post("/dictation", {}, clip)).text;
      if (recorder.media() === clip) recorder.clear();
      if (!heard) throw new Error(t("The model has heard no words."));
      text.value = `${text.value} ${heard}`.trim();
    } finally {
      again.hidden = !recorder.media();
    }
  };
  const recorder = audioField({ shape: [maxSamples] }, null, transcribe, STATUS);
  const again = h("button", { type: "button", hidden: true, click: reporting(STATUS, transcribe) }, t("Try again"));
  at("dictation-field").append(recorder.element, again);
  const copy = () => {
    text.select();
    // The newer clipboard needs HTTPS.
    return document.execCommand("copy") ? t("Copied.") : t("Copy the selected text by hand.");
  };
  const clear = () => {
    text.value = "";
  };
  at("copy-dictated").addEventListener("click", reporting(STATUS, copy));
  at("clear-dictated").addEventListener("click", reporting(STATUS, clear));
}
