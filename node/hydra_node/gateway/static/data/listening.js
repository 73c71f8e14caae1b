// Checking other people's recordings, and learning which of one's own were dropped. Only a host's page offers this.

import { at, h, reporting } from "../dom.js";
import { postJson } from "../request.js";
import { t } from "../words.js";
import { stopPlaying } from "./audio.js";
import { listEntry, parsePreviews, showCells } from "./items.js";
import * as records from "./records.js";

/** @import { Form } from "./form.js" */

const REASONS = {
  wrong_words: t("The words differ from the text"),
  cut_off: t("It is cut off"),
  hard_to_hear: t("It is too quiet or noisy"),
  other: t("Something else is wrong"),
};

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
  }

  _ask(action, more = {}) {
    return postJson("/listening", { action, campaign: this._form.chosenNumber, ...more });
  }

  /** Show whether the person may listen, and which of their recordings were dropped. */
  async refresh() {
    const hasNoAudio = this._form.campaign?.columns.every(({ kind }) => kind !== "audio");
    if (hasNoAudio || !this._form.chosenNumber) return;
    const { may_listen: mayListen, dropped } = await this._ask("status");
    const submitted = new Map((await records.all()).map((each) => [each.commitment, each.items]));
    const entries = dropped.map(({ commitment, item, reason }) => {
      const why = h("div", { class: "verdict bad" }, REASONS[reason]);
      return listEntry(submitted.get(commitment)?.[item] ?? [], why); // another device may have recorded it
    });
    at("listening").hidden = !mayListen;
    at("dropped").hidden = entries.length === 0;
    at("dropped-clips").replaceChildren(...entries);
  }

  /** Show the next clip, after sending the `vote` on the current one, if there is one. */
  async _next(vote) {
    stopPlaying();
    at("clip").replaceChildren();
    at("listen").hidden = true;
    try {
      if (vote) await this._ask("vote", vote);
      const { ticket, cells } = await this._ask("listen");
      if (!ticket) return t("No recording needs your ear right now. Try again later.");
      at("clip").replaceChildren(...showCells(parsePreviews(cells)), this._choices(ticket));
      return "";
    } finally {
      at("listen").hidden = at("clip").hasChildNodes();
    }
  }

  _choices(ticket) {
    const verdicts = { keep: t("It is right"), ...REASONS, skip: t("I cannot tell") };
    const buttons = Object.entries(verdicts).map(([verdict, text]) => {
      const click = reporting("listen-status", () => this._next({ ticket, verdict }));
      return h("button", { type: "button", class: "secondary", click }, text);
    });
    return h("div", { class: "row" }, buttons);
  }
}
