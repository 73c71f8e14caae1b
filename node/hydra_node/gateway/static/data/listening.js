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
  /** The campaign whose recordings the person checks, which need not be the one that they give to. */
  _campaign = 0;
  _isBusy = false;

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
    return postJson("/listening", { action, campaign: this._campaign, ...more });
  }

  /** Show whether the person may listen. */
  async refresh() {
    const { campaign, chosenNumber, spokenNumbers } = this._form;
    const hasNoAudio = campaign?.columns.every(({ kind }) => kind !== "audio");
    const heard = at("clip").hasChildNodes() && this._campaign; // a vote must reach the campaign of its clip
    const numbers = heard ? [heard] : [!hasNoAudio && chosenNumber, this._campaign, ...spokenNumbers];
    let found = 0;
    for (const number of new Set(numbers.filter(Boolean))) {
      if (!found && (await this._ask("status", { campaign: number })).may_listen) found = number;
    }
    if (this._isBusy) return;
    if (!at("clip").hasChildNodes()) this._campaign = found;
    else if (heard && !found) this._putClipAway();
    at("listening").hidden = !found;
  }

  _putClipAway() {
    stopPlaying();
    at("clip").replaceChildren();
    at("listen").hidden = false;
  }

  async _vote(vote) {
    await this._ask("vote", vote);
    keepTyped(CORRECTION, null);
  }

  /** Show the next clip, after sending the `vote` on the current one, if there is one. */
  async _next(vote) {
    this._putClipAway();
    at("listen").hidden = true;
    this._isBusy = true;
    try {
      if (vote) await this._vote(vote);
      const { ticket, cells, text, letters } = await this._ask("listen");
      if (!ticket) return t("No recording needs your ear right now. Try again later.");
      at("clip").replaceChildren(...showCells(parsePreviews(cells)), this._choices(ticket, text, letters));
      return "";
    } finally {
      this._isBusy = false;
      at("listen").hidden = at("clip").hasChildNodes();
    }
  }

  /** Return the buttons for a vote. With the clip's `text`, the listener can also correct that. */
  _choices(ticket, text, letters) {
    const verdicts = { keep: t("It is right"), ...FAULTS, skip: t("I cannot tell") };
    const buttons = Object.entries(verdicts).map(([verdict, title]) => {
      const click = reporting("listen-status", () => this._next({ ticket, verdict, text }));
      return h("button", { type: "button", class: "secondary", disabled: verdict !== "skip", click }, title);
    });
    const hint = h("p", { id: "play-first", class: "quiet" }, t("First play the recording to its end."));
    const votes = h("div", { class: "row" }, buttons);
    // While a text is being typed, "It is right" could mean either text. So the votes give way to the editor.
    const close = (editor) => {
      keepTyped(CORRECTION, null);
      editor.remove();
      votes.hidden = correct.hidden = false;
    };
    const click = () => {
      votes.hidden = correct.hidden = true;
      correct.after(this._correction(ticket, text, letters, close));
    };
    const correct = h("button", { type: "button", class: "secondary", disabled: true, click }, t("Correct the text"));
    const choices = h("div", {}, hint, votes, text && correct);
    if (text && typedFor(ticket) !== undefined) click();
    return choices;
  }

  _correction(ticket, text, letters, close) {
    const { area, element } = transcriptField(typedFor(ticket) ?? text, letters);
    area.addEventListener("input", () => keepTyped(CORRECTION, { ticket, text: area.value }));
    const click = reporting("listen-status", async () => {
      await this._vote({ ticket, verdict: "keep", text: area.value }); // if this fails, the text stays
      return this._next();
    });
    const save = h("button", { type: "button", click }, t("Save my text"));
    const discard = h(
      "button",
      { type: "button", class: "secondary", click: () => close(editor) },
      t("Discard my text"),
    );
    const editor = h("div", {}, element, h("div", { class: "row" }, save, discard));
    return editor;
  }

  /** Let the listener vote, once they have heard all recordings of the clip. */
  _allowVote() {
    if (at("clip").querySelector(".play:not(.heard)")) return;
    for (const button of at("clip").querySelectorAll("button")) button.disabled = false;
    at("play-first").style.visibility = "hidden"; // the buttons must not move under a finger
  }
}
