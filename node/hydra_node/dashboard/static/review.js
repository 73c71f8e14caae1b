// The sponsor's review of a campaign: its submissions at #review/N, and the items of one at #review/N?submission=S.
// #review/N?doubted=true lists the items of all submissions, the most doubted first.
// #review/N?disagreements=true lists the pairs of answers on which people disagree.

import { request } from "./api.js";
import { at, bdi, disclosure, facts, h, hint, inlineRow, show, table, tile, tileList } from "./dom.js";
import { account, count, named } from "./format.js";
import { disagreementList } from "./judging.js";
import { forgetTyped, keepTyped, typed } from "./typed.js";

const LONG_TEXT_CHARACTERS = 300;
const POLL_MS = 3000;
const REASONS = { wrong_words: "Wrong words", cut_off: "Cut off", hard_to_hear: "Hard to hear", other: "Other fault" };
const STATES = { kept: "Kept", flagged: "Flagged", withheld: "Withheld", dropped: "Dropped", rejected: "Rejected" };

const sum = (numbers) => numbers.reduce((total, each) => total + each, 0);
const sizeOf = (submission) => sum(Object.keys(STATES).map((state) => submission[state]));
const tag = (text, kind = "") => h("span", { class: `tag ${kind}` }, text);
const isOnItsWay = (item) => item.cells.length === 0 && item.state !== "rejected";
const correctionId = ({ submission, items, column }) => `correction-${submission}-${items}-${encodeURI(column)}`;
const contributor = ({ name, contributor: address }) =>
  account(name || `${address.slice(0, 6)}…${address.slice(-4)}`, address);

/** Show a part of a stranger's item. A text node is never clipped, and the sponsor must see all that it keeps. */
function cell({ name, text, png, wav }) {
  if (wav) return h("audio", { src: `data:audio/wav;base64,${wav}`, controls: true, "aria-label": `${name} ${text}` });
  if (png) return h("img", { src: `data:image/png;base64,${png}`, alt: name });
  const content = h("div", { class: "content", dir: "auto" }, document.createTextNode(text));
  return [h("span", { class: "quiet" }, name), content];
}

function contents(item) {
  if (isOnItsWay(item)) return hint("Its content is on its way, or its file is damaged.");
  if (item.cells.length === 0) return hint("Its content is not available.");
  const cells = h("div", { class: "cells" }, item.cells.map(cell));
  if (!item.is_sensitive) return cells;
  return disclosure(`content-${item.submission}-${item.index}`, "Show the content", cells);
}

/** Return the class that sets the width of these items' cards. */
function layout(items) {
  const cells = items.flatMap((item) => item.cells);
  if (cells.some((each) => each.png)) return "pictures";
  return cells.some((each) => each.text.length > LONG_TEXT_CHARACTERS) ? "long" : "";
}

/** One view of a review, which lasts until `signal` is aborted. `query` selects the submission, state and page. */
export class ReviewPage {
  #campaign;
  #query;
  #signal;
  #updates = Promise.resolve();
  #drawn;
  #needsRenewal = true;

  constructor(campaign, query, signal) {
    this.#campaign = campaign;
    this.#query = new URLSearchParams(query);
    this.#signal = signal;
  }

  open() {
    const campaign = named({ kind: "campaign", number: this.#campaign }).toLowerCase();
    show("review-title", "Review of ", h("a", { href: `#job/${this.#campaign}` }, campaign));
    show("review-error");
    show("review-body");
    this.#queue();
    const timer = setInterval(() => this.#needsRenewal && this.#queue(), POLL_MS);
    this.#signal.addEventListener("abort", () => clearInterval(timer));
  }

  /** Updates run in turn, so that the answer to an earlier click never replaces that to a later one. */
  #queue(change) {
    this.#updates = this.#updates.then(() => this.#update(change));
  }

  async #update(change) {
    try {
      // A decision is sent without the signal, because leaving the page must not lose it.
      if (change) await this.#request({ method: "POST", body: JSON.stringify(change) });
      if (change?.action === "correct") this.#finishCorrection(change);
      const page = await this.#request({ signal: this.#signal });
      show("review-error");
      // A page of items renews itself only while it lacks something, since that interrupts a recording.
      this.#needsRenewal = page.items.length === 0 || page.items.some(isOnItsWay);
      const key = JSON.stringify(page);
      if (key !== this.#drawn) show("review-body", this.#warning(page), this.#view(page));
      this.#drawn = key;
    } catch (error) {
      if (error.name === "AbortError") return;
      show("review-error", h("p", { class: "panel bad" }, error.message));
      if (change) scrollTo(0, 0);
    }
  }

  #finishCorrection(change) {
    const id = correctionId(change);
    forgetTyped(this.#typedKey(id), change.value);
    const forms = at(id)?.closest("details");
    if (forms) forms.open = [...forms.querySelectorAll("[id]")].some((each) => typed(this.#typedKey(each.id)) !== null);
  }

  #typedKey(id) {
    return `review/${this.#campaign}/${id}`;
  }

  #view(page) {
    if (this.#query.has("submission")) return this.#submission(page);
    if (page.disagreements) {
      const title = h("h2", {}, this.#link("All submissions", {}), " › Where people disagree");
      return [title, disagreementList(page.disagreements), this.#pager(page.disagreements.total, page.page_size)];
    }
    if (!this.#query.has("doubted")) return this.#submissions(page);
    const title = h("h2", {}, this.#link("All submissions", {}), " › Most doubted first");
    return [title, this.#items(page, page.totals, { doubted: true })];
  }

  #request(options) {
    return request(`/jobs/${this.#campaign}/review?${this.#query}`, options);
  }

  #link(text, query, attributes = {}) {
    return h("a", { href: `#review/${this.#campaign}?${new URLSearchParams(query)}`, ...attributes }, text);
  }

  #button(id, text, change) {
    return h("button", { id, type: "button", class: "plain", click: () => this.#queue(change) }, text);
  }

  #warning({ unmoderated }) {
    if (unmoderated === 0) return null;
    const command = h("code", {}, `hydra-node campaign review ${this.#campaign}`);
    const text = `${count(unmoderated)} items have not been checked for hate speech. To see why, run `;
    return h("p", { class: "panel bad" }, text, command);
  }

  #submissions({ totals, submissions, limits, page_size: pageSize, has_judgments: hasJudgments }) {
    const total = (state) => count(totals[state]);
    const items = (state) => (submission) =>
      submission[state] ? this.#link(count(submission[state]), { submission: submission.number, state }) : "–";
    const columns = [
      ["Submission", (submission) => this.#link(`No. ${submission.number}`, { submission: submission.number })],
      ["From", contributor],
      ...Object.entries(STATES).map(([state, title]) => [title, items(state), "number"]),
      ["Notes", (submission) => this.#notes(submission)],
      ["Decision", (submission) => this.#submissionButtons(submission)],
    ];
    return [
      tileList(
        tile(STATES.kept, total("kept"), "besides your examples"),
        tile(STATES.flagged, total("flagged"), "kept unless you drop them"),
        tile(STATES.withheld, total("withheld"), "for personal data"),
        tile(STATES.dropped, total("dropped"), "by you or by listeners"),
        tile(STATES.rejected, total("rejected"), "by the automatic checks"),
      ),
      h(
        "p",
        { class: "row" },
        this.#link("Most doubted first", { doubted: true }, { class: "button" }),
        hasJudgments && this.#link("Where people disagree", { disagreements: true }, { class: "button" }),
      ),
      h("div", { class: "panel" }, table("Submissions", columns, submissions)),
      this.#pager(totals.submissions, pageSize),
      hint("The automatic checks do not show that the labels and answers of invited people are right."),
      submissions.some((each) => each.comparison !== "") &&
        hint("Labels and answers are compared only where others gave similar items. Some always differ."),
      hint("Unchecked items were accepted although those checks could not judge their class or language."),
      hint(`Look at the data yourself: ${limits}.`),
    ];
  }

  #notes(submission) {
    return inlineRow(
      submission.was_invited && !submission.name && tag("invited", "good"),
      submission.contradicts && tag(`contradicts ${submission.contradicts}`, "bad"),
      submission.comparison !== "" && tag(submission.comparison),
      submission.unchecked > 0 && tag(`${count(submission.unchecked)} unchecked`),
      submission.reasons !== "" && h("span", { class: "quiet" }, submission.reasons),
    );
  }

  #submissionButtons(submission) {
    const { number } = submission;
    const [keepText, keep] = submission.is_dropped ? ["Undo drop", "restore"] : ["Drop all", "drop"];
    return inlineRow(
      submission.rejected < sizeOf(submission) &&
        this.#button(`submission-${number}`, keepText, { action: keep, submission: number }),
    );
  }

  #submission(page) {
    const [submission] = page.submissions;
    const title = h("h2", {}, this.#link("All submissions", {}), ` › Submission ${submission.number}`);
    return [
      h(
        "div",
        { class: "panel" },
        h("div", { class: "row spread" }, title, this.#submissionButtons(submission)),
        facts(["from", submission.name || h("code", {}, submission.contributor)]),
        this.#notes(submission),
      ),
      this.#items(page, submission, { submission: submission.number }),
    ];
  }

  /** Return a page of items. `counts` has the size of each state among the items that the query `scope` selects. */
  #items(page, counts, scope) {
    const chosen = this.#query.get("state");
    const link = (title, size, filter) => {
      const isChosen = (filter.state ?? null) === chosen;
      return this.#link(`${title} (${count(size)})`, { ...scope, ...filter }, { "aria-current": isChosen && "page" });
    };
    const byState = Object.entries(STATES).map(([state, title]) => link(title, counts[state], { state }));
    const cards = page.items.map((item) => this.#item(page, item, counts.is_dropped));
    return [
      h("nav", { "aria-label": "Items by state" }, link("All", sizeOf(counts), {}), byState),
      cards.length > 0 ? h("ul", { class: `items ${layout(page.items)}` }, cards) : hint("No items here."),
      this.#pager(chosen ? counts[chosen] : sizeOf(counts), page.page_size),
    ];
  }

  #item(page, item, isSubmissionDropped) {
    const { submission, index, state } = item;
    const canChange = state !== "rejected" && !isSubmissionDropped;
    const labels = inlineRow(
      this.#query.has("doubted") && this.#link([`No. ${submission} `, bdi(item.name)], { submission }),
      h("span", { class: "quiet" }, `Item ${index}`, state !== "kept" && ` · ${state}`),
      item.flags.map((flag) => tag(flag, "bad")),
      item.remarks.map((remark) => tag(remark)),
    );
    const change = { submission, items: [index] };
    const button = (name, text, more) => this.#button(`${name}-${submission}-${index}`, text, { ...change, ...more });
    const isInDataset = state === "kept" || state === "flagged";
    // A speaker is told why a recording was dropped.
    const reasons = Object.entries(page.has_recordings ? REASONS : { other: "Drop" });
    const buttons = h(
      "div",
      { class: "row decision" },
      state !== "kept" &&
        button(isInDataset ? "keep" : "other", isInDataset ? "Keep" : "Restore", { action: "restore" }),
      isInDataset && page.has_recordings && h("span", { class: "quiet" }, "Drop:"),
      isInDataset && reasons.map(([reason, text]) => button(reason, text, { action: "drop", reason })),
    );
    const forms = item.correctable.map(([column, value]) => this.#correction({ ...change, column, value }, page));
    return h(
      "li",
      { class: "panel", "data-state": state },
      h("div", { class: "row spread" }, labels, canChange && buttons),
      contents(item),
      canChange && forms.length > 0 && disclosure(`corrections-${submission}-${index}`, "Make a correction", forms),
    );
  }

  /** Return a form that replaces the `value` of a `column`: a menu for a class label, and otherwise a text area. */
  #correction(change, { classes }) {
    const choices = classes[change.column].map((name) => h("option", { value: name }, name));
    const id = correctionId(change);
    const control = choices.length > 0 ? h("select", { id }, choices) : h("textarea", { id, dir: "auto" });
    keepTyped(control, this.#typedKey(id), change.value);
    const click = () => this.#queue({ ...change, action: "correct", value: control.value });
    const save = h("button", { type: "button", class: "plain", click }, "Save");
    return h("div", { class: "correction" }, h("label", {}, change.column, control), save);
  }

  get #start() {
    return Number(this.#query.get("start") ?? 0);
  }

  #pager(total, pageSize) {
    const start = this.#start;
    if (start === 0 && total <= pageSize) return null;
    const end = Math.min(total, start + pageSize);
    const link = (text, first) => this.#link(text, { ...Object.fromEntries(this.#query), start: first });
    return h(
      "p",
      { class: "row pager" },
      start > 0 && link("Previous", Math.max(0, start - pageSize)),
      start < end && h("span", { class: "quiet" }, `${count(start + 1)} to ${count(end)} of ${count(total)}`),
      end < total && link("Next", end),
    );
  }
}
