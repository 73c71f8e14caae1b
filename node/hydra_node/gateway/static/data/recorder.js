// The field that records a clip, plays it back and records it again.

import { filePicker, h, reporting, showText } from "../dom.js";
import { isHosted } from "../site.js";
import { t } from "../words.js";
import { decodeClip, playButton, SAMPLE_RATE, stopPlaying, tooLong, warningAbout } from "./audio.js";
import { WavRecorder } from "./wav_recorder.js";

// The filters for calls remove parts of speech, and a model should learn from the room as it is.
const MICROPHONE = { audio: { echoCancellation: false, noiseSuppression: false } };
const BITS_PER_SECOND = 128_000;
const GRACE_SECONDS = 5; // for the pauses before and after speaking, which are trimmed
const PICK_A_FILE = t("Record with your phone's own app, and pick the file here.");
// Another browser has its own storage. A messenger's "Open in browser" would arrive there without the person's secret.
const LEAVE_THE_MESSENGER = isHosted
  ? t(
      "If this page has opened inside a messenger, you can also copy your personal link below, and paste it into Chrome or Safari.",
    )
  : t(
      "If this page has opened inside a messenger, you can also copy its link there, and paste it into Chrome or Safari.",
    );

/**
 * Return the form field for a column of audio. It records with the microphone or, if it gets none, takes a file.
 * @param {any} column
 * @param {any} _saved
 * @param {() => Promise<void>} onTaken Called after each new clip.
 * @param {string} status The ID of the element that shows a failure.
 * @returns {import("./fields.js").Field}
 */
export function audioField({ shape: [maxSamples] }, _saved, onTaken, status = "add-status") {
  let clip = null;
  /** @type {{stop: AbortController, isDiscarded: boolean} | null} The recording in progress. */
  let take = null;

  const toggle = () => (take ? take.stop.abort() : recordClip());
  const button = h("button", { type: "button", click: reporting(status, toggle) });
  const playback = h("div", { class: "row" });
  const warning = h("p", { class: "bad", role: "status" });
  const pick = async ([file]) => {
    clip = await decodeClip(file, maxSamples);
    showClip();
    await onTaken();
  };
  const picker = filePicker(t("Pick a recording"), { accept: "audio/*,.m4a,.mp3,.wav" }, pick, status);

  const advice = h("p", { class: "quiet", role: "status" });

  /** A messenger's browser has the microphone's API but refuses it, so the picker may be needed only after a try. */
  function showObstacle(obstacle) {
    advice.textContent = obstacle;
    advice.hidden = !obstacle;
    picker.hidden = !obstacle;
  }

  function showClip() {
    button.textContent = clip ? t("Record again") : t("Record");
    button.className = "record";
    button.classList.toggle("secondary", Boolean(clip));
    playback.replaceChildren(...(clip ? [playButton(clip)] : []));
    warning.textContent = clip ? warningAbout(clip) : "";
  }

  function showRecording() {
    button.textContent = t("Speak now, then tap to stop");
    button.className = "recording";
  }

  async function recordClip() {
    take = { stop: new AbortController(), isDiscarded: false };
    stopPlaying();
    showText(status, "");
    playback.replaceChildren();
    warning.textContent = "";
    button.textContent = t("Preparing …");
    const earlier = clip;
    try {
      const file = await record(maxSamples, take.stop.signal, showRecording);
      showObstacle("");
      const recorded = file && !take.isDiscarded && (await decodeClip(file, maxSamples));
      if (recorded && !take.isDiscarded) clip = recorded;
    } catch (error) {
      if (error.remedy) showObstacle(error.remedy);
      throw error;
    } finally {
      take = null;
      showClip();
    }
    if (clip && clip !== earlier) await onTaken();
  }

  showClip();
  const obstacle = whyNoMicrophone();
  showObstacle(obstacle);
  const controls = h("div", { class: "row" }, !obstacle && button, picker, playback);
  return {
    element: h("div", {}, advice, controls, warning),
    read() {
      if (take) throw new Error(t("Stop the recording first."));
      return clip;
    },
    isInUse: () => Boolean(take || clip),
    media: () => clip,
    show(value) {
      clip = value;
      showClip();
    },
    clear() {
      // A recording that ended after a skip would otherwise become the answer to the next prompt.
      if (take) take.isDiscarded = true;
      take?.stop.abort();
      clip = null;
      showClip();
    },
  };
}

function whyNoMicrophone() {
  if (!isSecureContext) return `${t("This page has no HTTPS, so browsers give it no microphone.")} ${PICK_A_FILE}`;
  if (!navigator.mediaDevices) return `${t("This browser cannot record.")} ${PICK_A_FILE} ${LEAVE_THE_MESSENGER}`;
  return "";
}

/** Record until `stop`, in the browser's own format. Return the file, or null if it was stopped before it began. */
async function record(maxSamples, stop, onStart) {
  const stream = await navigator.mediaDevices.getUserMedia(MICROPHONE).catch((cause) => {
    const message =
      cause.name === "NotAllowedError"
        ? t("Allow the microphone for this page in the browser's settings, and try again.")
        : t("No microphone is available. Close other apps that use it, and try again.");
    throw Object.assign(new Error(message, { cause }), { remedy: `${PICK_A_FILE} ${LEAVE_THE_MESSENGER}` });
  });
  let recorder;
  let timer;
  try {
    if (stop.aborted) return null;
    const Recorder = globalThis.MediaRecorder ?? WavRecorder;
    recorder = new Recorder(stream, { audioBitsPerSecond: BITS_PER_SECOND });
    return await new Promise((resolve, reject) => {
      const interrupt = () => reject(new Error(t("The recording was interrupted. Record it again.")));
      recorder.onstart = onStart;
      recorder.onerror = interrupt;
      stream.getAudioTracks()[0].onmute = interrupt; // as by an incoming call
      recorder.ondataavailable = ({ data }) => (stop.aborted ? resolve(data) : interrupt());
      stop.addEventListener("abort", () => recorder.stop());
      timer = setTimeout(() => reject(tooLong(maxSamples)), 1000 * (maxSamples / SAMPLE_RATE + GRACE_SECONDS));
      recorder.start();
    });
  } finally {
    clearTimeout(timer);
    // While a page holds the microphone, an iPhone plays through its earpiece.
    for (const track of stream.getTracks()) track.stop();
    if (recorder instanceof WavRecorder) await recorder.close();
  }
}
