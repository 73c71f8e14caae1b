// Checking other people's recordings. Only a host's page offers this.

import { at, h, reporting } from "../dom.js";
import { postJson } from "../request.js";
import { keepTyped, loadTyped } from "../typed.js";
import { t } from "../words.js";
import { stopPlaying } from "./audio.js";
import { parsePreviews, showCells } from "./items.js";
import { FAULTS } from "./reasons.js";
import { transcriptField } from "./transcript.js";

/** @import { Form } from "./form.js" */

const CORRECTION = "correction";

/** Return the text that the person has typed for the clip of a ticket, or undefined. */
function typedFor(ticket) {
  const typed = loadTyped(CORRECTION);
  return typed?.ticket === ticket ? typed.text : undefined;
}

/** The section for listeners. It stays with the visitor's campaign after that has closed. */
export class Listening {
  _form;

  /** @param {Form} form */
  constructor(form) {
    this._form = form;
  }

  mount() {
    const next = reporting("listen-status", () => this._next());
    at("listen").addEventListener("click", next);
    at("clip").addEventListener("hydra-heard", () => this._allowVote());
  }

  _ask(action, more = {}) {
    return postJson("/listening", { action, campaign: this._form.chosenNumber, ...more });
  }

  /** Show whether the person may listen. */
  async refresh() {
    const hasNoAudio = this._form.campaign?.columns.every(({ kind }) => kind !== "audio");
    if (hasNoAudio || !this._form.chosenNumber) return;
    at("listening").hidden = !(await this._ask("status")).may_listen;
  }

  async _vote(vote) {
    await this._ask("vote", vote);
    keepTyped(CORRECTION, null);
  }

  /** Show the next clip, after sending the `vote` on the current one, if there is one. */
  async _next(vote) {
    stopPlaying();
    at("clip").replaceChildren();
    at("listen").hidden = true;
    try {
      if (vote) await this._vote(vote);
      const { ticket, cells, text, letters } = await this._ask("listen");
      if (!ticket) return t("No recording needs your ear right now. Try again later.");
      at("clip").replaceChildren(...showCells(parsePreviews(cells)), this._choices(ticket, text, letters));
      return "";
    } finally {
      at("listen").hidden = at("clip").hasChildNodes();
    }
  }

  /** Return the buttons for a vote. With the clip's `text`, the listener can also correct that. */
  _choices(ticket, text, letters) {
    const verdicts = { keep: t("It is right"), ...FAULTS, skip: t("I cannot tell") };
    const buttons = Object.entries(verdicts).map(([verdict, title]) => {
      // Whoever has mended the text and then finds it right means the mended one.
      const read = () => (verdict === "keep" ? (typedFor(ticket) ?? text) : text);
      const click = reporting("listen-status", () => this._next({ ticket, verdict, text: read() }));
      return h("button", { type: "button", class: "secondary", disabled: verdict !== "skip", click }, title);
    });
    const hint = h("p", { id: "play-first", class: "quiet" }, t("First play the recording to its end."));
    const click = () => correct.replaceWith(this._correction(ticket, text, letters));
    const correct = h("button", { type: "button", class: "secondary", disabled: true, click }, t("Correct the text"));
    const correction = typedFor(ticket) === undefined ? correct : this._correction(ticket, text, letters);
    return h("div", {}, hint, h("div", { class: "row" }, buttons), text && correction);
  }

  _correction(ticket, text, letters) {
    const { area, element } = transcriptField(typedFor(ticket) ?? text, letters);
    area.addEventListener("input", () => keepTyped(CORRECTION, { ticket, text: area.value }));
    const click = reporting("listen-status", async () => {
      await this._vote({ ticket, verdict: "keep", text: area.value }); // if this fails, the text stays
      return this._next();
    });
    return h("div", {}, element, h("button", { type: "button", click }, t("Save my text")));
  }

  /** Let the listener vote, once they have heard all recordings of the clip. */
  _allowVote() {
    if (at("clip").querySelector(".play:not(.heard)")) return;
    for (const button of at("clip").querySelectorAll("button")) button.disabled = false;
    at("play-first").style.visibility = "hidden"; // the buttons must not move under a finger
  }
}
