// Records with Web Audio in the first releases of iOS 14, which have a microphone but no MediaRecorder.

import { quantize, toWav } from "./audio.js";

const BLOCK_SAMPLES = 4096;

/** The part of a MediaRecorder that recorder.js uses. Its file is a WAV at the rate of the device. */
export class WavRecorder {
  onstart;
  onerror;
  ondataavailable;
  _blocks = [];

  /** @param {MediaStream} stream */
  constructor(stream) {
    const { AudioContext: Context, webkitAudioContext: OldContext } = /** @type {any} */ (globalThis);
    this._context = new (Context ?? OldContext)();
    // Both are kept, or Safari would collect them as garbage while they record.
    this._source = this._context.createMediaStreamSource(stream);
    this._processor = this._context.createScriptProcessor(BLOCK_SAMPLES, 1, 1);
  }

  start() {
    this._processor.onaudioprocess = ({ inputBuffer }) => {
      if (this._blocks.length === 0) this.onstart();
      this._blocks.push(quantize(inputBuffer.getChannelData(0)));
    };
    this._source.connect(this._processor);
    this._processor.connect(this._context.destination); // it runs only then, and its output is silence
    this._context.resume().catch(this.onerror);
  }

  stop() {
    const samples = new Int16Array(BLOCK_SAMPLES * this._blocks.length);
    for (const [index, block] of this._blocks.entries()) samples.set(block, BLOCK_SAMPLES * index);
    this.ondataavailable({ data: toWav(samples, this._context.sampleRate) });
  }

  /** Release the audio context, of which iOS gives a page only a few. */
  close() {
    this._processor.onaudioprocess = null;
    return this._context.close();
  }
}
