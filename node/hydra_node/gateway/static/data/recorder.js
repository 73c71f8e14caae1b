// The field that records a clip, plays it back and records it again.

import { filePicker, h, reporting, showText } from "../dom.js";
import { isHosted } from "../site.js";
import { t } from "../words.js";
import { decodeClip, decodeRecording, playButton, SAMPLE_RATE, stopPlaying, tooLong, warningAbout } from "./audio.js";
import { WavRecorder } from "./wav_recorder.js";

// The filters for calls remove parts of speech, and a model should learn from the room as it is.
const MICROPHONE = { audio: { echoCancellation: false, noiseSuppression: false } };
const BITS_PER_SECOND = 128_000;
const GRACE_SECONDS = 5; // for the pauses before and after reading a sentence, which are trimmed
const FREE_SECONDS = 30; // the limit of all free speech, of which nobody can foresee the length
const WARNING_SECONDS = 5;
const TICK_MS = 200;
const BUZZ_MS = 200;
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
  const seconds = maxSamples / SAMPLE_RATE;
  // Free speech ends when its time is up, and is kept. A sentence that is cut would no longer match its text.
  const isFree = seconds >= FREE_SECONDS;
  let clip = null;
  /** @type {{stop: AbortController, isDiscarded: boolean} | null} The recording in progress. */
  let take = null;

  const toggle = () => (take ? take.stop.abort() : recordClip());
  const button = h("button", { type: "button", click: reporting(status, toggle) });
  const playback = h("div", { class: "row" });
  const clock = h("div", { class: "clock", role: "timer" });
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
    clock.replaceChildren();
    if (clip?.length > maxSamples) warning.textContent = tooLong(maxSamples).message;
    else warning.textContent = clip ? warningAbout(clip) : "";
  }

  function showRecording(elapsed) {
    if (button.className !== "recording") button.textContent = t("Speak now, then tap to stop");
    button.className = "recording";
    const shown = Math.floor(Math.min(elapsed, seconds));
    const text = t("{elapsed} of {seconds} seconds", { elapsed: shown, seconds: Math.floor(seconds) });
    clock.replaceChildren(h("progress", { max: seconds, value: elapsed, "aria-label": text }), text);
    clock.classList.toggle("bad", seconds - elapsed < Math.min(WARNING_SECONDS, seconds / 4));
  }

  async function recordClip() {
    take = { stop: new AbortController(), isDiscarded: false };
    stopPlaying();
    showText(status, "");
    playback.replaceChildren();
    warning.textContent = "";
    button.textContent = t("Preparing …");
    const earlier = clip;
    let notice = "";
    try {
      const taken = await record(isFree ? seconds : seconds + GRACE_SECONDS, take.stop.signal, showRecording);
      showObstacle("");
      const recorded = taken && !take.isDiscarded && (await decodeRecording(taken.file));
      // A timer is always a moment late.
      if (recorded && !take.isDiscarded)
        [clip, notice] = [isFree ? recorded.slice(0, maxSamples) : recorded, taken.notice];
    } catch (error) {
      if (error.remedy) showObstacle(error.remedy);
      throw error;
    } finally {
      take = null;
      showClip();
    }
    if (clip && clip !== earlier) await onTaken();
    return clip?.length > maxSamples ? "" : notice;
  }

  showClip();
  const obstacle = whyNoMicrophone();
  showObstacle(obstacle);
  const controls = h("div", { class: "row" }, !obstacle && button, picker, playback);
  return {
    element: h("div", {}, advice, controls, clock, warning),
    read() {
      if (take) throw new Error(t("Stop the recording first."));
      if (clip?.length > maxSamples) throw tooLong(maxSamples);
      return clip;
    },
    isInUse: () => Boolean(take || clip),
    media: () => clip,
    show(value) {
      clip = value;
      if (!take) showClip();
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

/**
 * Record until `stop`, an interruption or the end of the `seconds`, and keep calling `onTick` with the time so far.
 * @returns {Promise<{file: Blob, notice: string} | null>} The sound in the browser's own format, and why it has ended
 *   by itself, if it has. The result is null if it was stopped before it began.
 */
async function record(seconds, stop, onTick) {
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
      const interrupted = t("The recording was interrupted. What you said until then is kept.");
      let notice;
      let startedAt = performance.now();
      let hasStarted = false;
      const end = (why) => {
        if (notice !== undefined) return;
        notice = why;
        clearInterval(timer);
        if (why) navigator.vibrate?.(BUZZ_MS); // whoever describes a picture does not watch the clock
        recorder.stop();
      };
      const tick = () => {
        const elapsed = (performance.now() - startedAt) / 1000;
        if (elapsed >= seconds) end(t("The time is up. What you said until then is kept."));
        else if (hasStarted) onTick(elapsed);
      };
      recorder.onstart = () => {
        [startedAt, hasStarted] = [performance.now(), true];
        tick();
      };
      recorder.onerror = () => reject(new Error(t("The recording was interrupted. Record it again.")));
      stream.getAudioTracks()[0].onmute = () => end(interrupted); // as by an incoming call
      recorder.ondataavailable = ({ data }) => resolve({ file: data, notice: notice ?? interrupted });
      stop.addEventListener("abort", () => end(""));
      timer = setInterval(tick, TICK_MS);
      recorder.start();
    });
  } finally {
    clearInterval(timer);
    // While a page holds the microphone, an iPhone plays through its earpiece.
    for (const track of stream.getTracks()) track.stop();
    if (recorder instanceof WavRecorder) await recorder.close();
  }
}
