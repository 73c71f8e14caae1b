// Converts recordings to clips as a campaign holds them: mono, 16 kHz, in an Int16Array. It also checks and plays them.
// The browser decodes the recordings, so that the gateway never runs a decoder on a stranger's file.

import { h, reporting } from "../dom.js";
import { t } from "../words.js";

export const SAMPLE_RATE = 16_000;
const FULL_SCALE = 32_768;
const MAX_FILE_BYTES = 16 * 2 ** 20; // a long file would exhaust a phone's memory before its length is known
const FRAME = SAMPLE_RATE / 50;
const SILENT_LEVEL = 0.001; // -60 dB of full scale: a muted microphone, and well below a soft voice
const PAUSE_RATIO = 0.01; // -40 dB of the loudest frame
const MARGIN = SAMPLE_RATE / 4; // keeps a soft first or last consonant
const FAINT_LEVEL = 0.005; // -46 dB of full scale
const SPEECH_RATIO = 2.5; // 8 dB: speech rises further above its quiet frames, and the hiss of a room does not
const TAP_FRAMES = 4; // so many loud frames may be a tap on the screen
const CLIPPED_SAMPLE = 0.9 * FULL_SCALE; // encoding and resampling blur the limit
const CLIPPED_SHARE = 0.01;
const HEARD_SHARE = 0.9; // moving to the end is not hearing
const DECIMATION = 3;
const CUTOFF = 7400 / (DECIMATION * SAMPLE_RATE); // in cycles per sample, and just below what a clip can hold
const FILTER_REACH = 64;

/** Return the clip in an audio file, without the silence around it. Throws if there is none, or if it is too long. */
export async function decodeClip(file, maxSamples) {
  if (file.size > MAX_FILE_BYTES) throw tooLong(maxSamples);
  const clip = await decodeRecording(file);
  if (clip.length > maxSamples) throw tooLong(maxSamples); // cut off, it would no longer match its text
  return clip;
}

/** Return all the sound of a recording, without the silence around it. Throws if there is none. */
export async function decodeRecording(file) {
  const decoded = await decodeWaveform(await new Response(file).arrayBuffer()).catch((cause) => {
    throw new Error(t("This browser cannot read the recording. Record it again."), { cause });
  });
  return quantize(trim(decoded));
}

/** Convert samples between -1 and 1 to 16 bits. */
export function quantize(waveform) {
  const round = (value) => Math.max(-FULL_SCALE, Math.min(FULL_SCALE - 1, Math.round(FULL_SCALE * value)));
  return Int16Array.from(waveform, round);
}

/** Return the sound of a file in one channel at `SAMPLE_RATE`. Decoding resamples to the rate of its context. */
async function decodeWaveform(bytes) {
  const { OfflineAudioContext: Context, webkitOfflineAudioContext: OldContext } = /** @type {any} */ (globalThis);
  if (Context) return mixDown(await new Context(1, 1, SAMPLE_RATE).decodeAudioData(bytes));
  // Before iOS 14.5, a context takes no rate below 44.1 kHz, and returns no promise.
  const context = new OldContext(1, 1, DECIMATION * SAMPLE_RATE);
  return decimate(mixDown(await new Promise((resolve, reject) => context.decodeAudioData(bytes, resolve, reject))));
}

/** Divide the rate by `DECIMATION`. A windowed sinc first removes the high tones, which would come back as low ones. */
function decimate(waveform) {
  const taps = Float32Array.from({ length: 2 * FILTER_REACH + 1 }, (_, index) => {
    const distance = index - FILTER_REACH;
    const sinc = distance ? Math.sin(2 * Math.PI * CUTOFF * distance) / (Math.PI * distance) : 2 * CUTOFF;
    return sinc * Math.cos((Math.PI * distance) / (2 * FILTER_REACH)) ** 2;
  });
  const padded = new Float32Array(waveform.length + taps.length);
  padded.set(waveform, FILTER_REACH);
  return new Float32Array(Math.floor(waveform.length / DECIMATION)).map((_, index) => {
    let sum = 0;
    for (let tap = 0; tap < taps.length; tap++) sum += taps[tap] * padded[DECIMATION * index + tap];
    return sum;
  });
}

/** Return the error that tells the visitor how long a recording may be. */
export function tooLong(maxSamples) {
  const seconds = Math.floor(maxSamples / SAMPLE_RATE);
  return new Error(t("A recording can last up to {seconds} seconds. Record it again.", { seconds }));
}

/** @param {AudioBuffer} decoded */
function mixDown(decoded) {
  const mono = new Float32Array(decoded.length);
  for (let channel = 0; channel < decoded.numberOfChannels; channel++) {
    const samples = decoded.getChannelData(channel);
    for (let index = 0; index < mono.length; index++) mono[index] += samples[index] / decoded.numberOfChannels;
  }
  return mono;
}

/**
 * Return advice if a clip seems to be silent or clipped, and otherwise "". It is a guess, so the clip may still be sent.
 *
 * @param {Int16Array} clip
 */
export function warningAbout(clip) {
  const clipped = clip.filter((sample) => Math.abs(sample) >= CLIPPED_SAMPLE);
  if (clipped.length >= CLIPPED_SHARE * clip.length) {
    return t("This is too loud, and may sound distorted. Record it again further from the microphone, or keep it.");
  }
  const levels = frameLevels(clip).sort((a, b) => a - b);
  const loud = levels[levels.length - 1 - TAP_FRAMES] ?? 0;
  const quiet = levels[Math.floor(levels.length / 4)];
  if (loud < FAINT_LEVEL * FULL_SCALE || loud < SPEECH_RATIO * quiet) {
    return t("Your voice can hardly be heard. Record it again closer to the microphone, or keep it.");
  }
  return "";
}

/** @param {Float32Array | Int16Array} samples */
function frameLevels(samples) {
  const levels = [];
  for (let start = 0; start < samples.length; start += FRAME) {
    levels.push(Math.hypot(...samples.subarray(start, start + FRAME)) / Math.sqrt(FRAME));
  }
  return levels;
}

/** @param {Float32Array} waveform */
function trim(waveform) {
  const levels = frameLevels(waveform);
  const loudest = levels.reduce((a, b) => Math.max(a, b), 0);
  if (loudest < SILENT_LEVEL) throw new Error(t("Nothing can be heard. Check the microphone, and record again."));
  const isSound = levels.map((level) => level >= PAUSE_RATIO * loudest);
  const start = FRAME * isSound.indexOf(true) - MARGIN;
  const end = FRAME * (isSound.lastIndexOf(true) + 1) + MARGIN;
  return waveform.subarray(Math.max(0, start), end);
}

// One element for all clips, so that two never play at once. Unlike Web Audio, it ignores an iPhone's mute switch.
const player = document.querySelector("audio");

/** Moves within the clip that the player holds. It stays below that clip's button, so nothing shifts when it ends. */
const slider = h("input", {
  type: "range",
  class: "position",
  step: "any",
  "aria-label": t("Position in the recording"),
});
/** @type {{button: HTMLElement, title: string} | undefined} The button whose clip the player holds, and its own words. */
let loaded;

slider.addEventListener("input", () => {
  player.currentTime = Number(slider.value);
});
player.addEventListener("timeupdate", () => {
  slider.value = String(player.currentTime);
});
for (const event of ["play", "pause"]) player.addEventListener(event, showPlaying);
player.addEventListener("ended", () => {
  const { played, duration } = player;
  const heard = Array.from({ length: played.length }, (_, index) => played.end(index) - played.start(index));
  if (!loaded || heard.reduce((sum, each) => sum + each, 0) < HEARD_SHARE * duration) return;
  loaded.button.classList.add("heard");
  loaded.button.dispatchEvent(new Event("hydra-heard", { bubbles: true }));
});

function showPlaying() {
  if (!loaded) return;
  loaded.button.textContent = player.paused ? loaded.title : t("Pause");
  loaded.button.classList.toggle("playing", !player.paused);
}

/** Stop the player, and give the button of its clip its own words back. */
function unload() {
  player.pause();
  showPlaying();
  slider.remove();
  loaded = undefined;
}

/** Return a button that plays and pauses exactly the samples of `clip`. It gets the class "heard" once it has played them. */
export function playButton(clip, status = "add-status") {
  const click = reporting(status, () => play(clip, button));
  const seconds = (clip.length / SAMPLE_RATE).toFixed(1);
  const button = h("button", { type: "button", class: "secondary play", click }, t("Play ({seconds} s)", { seconds }));
  return button;
}

/** Return a button that plays the clip that `fetchClip` returns, and shows a failure in the element `status`. */
export function fetchingPlayButton(fetchClip, status, title = t("Play")) {
  let clip;
  const click = reporting(status, async () => {
    if (!clip) {
      unload();
      player.load(); // an iPhone lets a player start later only if it was used during a tap
      button.disabled = true;
      clip = await fetchClip().finally(() => {
        button.disabled = false;
      });
    }
    await play(clip, button);
  });
  const button = h("button", { type: "button", class: "secondary play", click }, title);
  return button;
}

async function play(clip, button) {
  if (loaded?.button !== button) {
    unload();
    URL.revokeObjectURL(player.src);
    player.src = URL.createObjectURL(toWav(clip));
    loaded = { button, title: button.textContent };
    Object.assign(slider, { max: clip.length / SAMPLE_RATE, value: 0 });
    button.after(slider);
  } else if (!player.paused) return player.pause();
  await player.play().catch((cause) => {
    const isInterrupted = cause.name === "AbortError"; // by the next tap
    if (!isInterrupted) throw new Error(t("This browser cannot play the recording."), { cause });
  });
}

export function stopPlaying() {
  player.pause();
}

/** Return a clip's samples as a WAV file with 16-bit PCM. */
export function toWav(clip, sampleRate = SAMPLE_RATE) {
  const [pcm, channels, sampleBytes] = [1, 1, clip.BYTES_PER_ELEMENT];
  const format = new Blob([
    Uint16Array.of(pcm, channels),
    Uint32Array.of(sampleRate, sampleBytes * sampleRate),
    Uint16Array.of(sampleBytes, 8 * sampleBytes),
  ]);
  const chunk = (name, body) => new Blob([name, Uint32Array.of(body.size), body]);
  const body = new Blob(["WAVE", chunk("fmt ", format), chunk("data", new Blob([clip]))]);
  return new Blob([chunk("RIFF", body)], { type: "audio/wav" });
}
