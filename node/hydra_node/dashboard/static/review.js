// The sponsor's review of a campaign: its submissions at #review/N, and the items of one at #review/N?submission=S.

import { facts, h, nothing, show, table, tile } from "./dom.js";
import { account, count } from "./format.js";

const KEY_NAME = "review-key";
const LONG_TEXT_CHARACTERS = 300;
const STATES = { kept: "Kept", flagged: "Flagged", withheld: "Withheld", dropped: "Dropped", rejected: "Rejected" };

/** Move the key of the link for sponsors from the address bar into this origin's storage. */
export function takeKey() {
  const key = /^#key=([\w-]+)$/.exec(location.hash)?.[1];
  if (!key) return;
  localStorage.setItem(KEY_NAME, key);
  history.replaceState(null, "", "#overview");
}

const sum = (numbers) => numbers.reduce((total, each) => total + each, 0);
const sizeOf = (submission) => sum(Object.keys(STATES).map((state) => submission[state]));
const tag = (text, kind = "") => h("span", { class: `tag ${kind}` }, text);
const contributor = ({ contributor: address }) => account(`${address.slice(0, 6)}…${address.slice(-4)}`, address);

/** Show a part of a stranger's item. A text node is never clipped, and the sponsor must see all that it keeps. */
function cell({ name, text, png, wav }) {
  if (wav) return h("audio", { src: `data:audio/wav;base64,${wav}`, controls: true, "aria-label": `${name} ${text}` });
  if (png) return h("img", { src: `data:image/png;base64,${png}`, alt: name });
  const content = h("div", { class: "content", dir: "auto" }, document.createTextNode(text));
  return [h("span", { class: "quiet" }, name), content];
}

function contents(item) {
  if (item.cells.length === 0) return nothing("Its content is not available.");
  const cells = h("div", { class: "cells" }, item.cells.map(cell));
  if (!item.is_sensitive) return cells;
  return h("details", { id: `content-${item.index}` }, h("summary", {}, "Show the content"), cells);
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

  constructor(campaign, query, signal) {
    this.#campaign = campaign;
    this.#query = new URLSearchParams(query);
    this.#signal = signal;
  }

  open() {
    show("review-title", "Review of ", h("a", { href: `#job/${this.#campaign}` }, `campaign ${this.#campaign}`));
    show("review-error");
    show("review-body");
    this.#queue();
  }

  /** Updates run in turn, so that the answer to an earlier click never replaces that to a later one. */
  #queue(change) {
    this.#updates = this.#updates.then(() => this.#update(change));
  }

  async #update(change) {
    try {
      // A decision is sent without the signal, because leaving the page must not lose it.
      if (change) await this.#request({ method: "POST", body: JSON.stringify(change) });
      const page = await this.#request({ signal: this.#signal });
      show("review-error");
      show(
        "review-body",
        this.#warning(page),
        this.#query.has("submission") ? this.#submission(page) : this.#submissions(page),
      );
    } catch (error) {
      if (error.name === "AbortError") return;
      show("review-error", h("p", { class: "panel bad" }, error.message));
      scrollTo(0, 0);
    }
  }

  async #request(options) {
    const headers = { "X-Review-Key": localStorage.getItem(KEY_NAME) ?? "" };
    const response = await fetch(`/jobs/${this.#campaign}/review?${this.#query}`, { headers, ...options });
    if (!response.ok) throw new Error(await response.text());
    return response.json();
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

  #submissions({ submissions, limits, page_size: pageSize }) {
    const total = (state) => count(sum(submissions.map((submission) => submission[state])));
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
      h(
        "dl",
        { class: "numbers" },
        tile(STATES.kept, total("kept"), "besides your reference"),
        tile(STATES.flagged, total("flagged"), "kept unless you drop them"),
        tile(STATES.withheld, total("withheld"), "for personal data"),
        tile(STATES.dropped, total("dropped"), "by you"),
        tile(STATES.rejected, total("rejected"), "by the validators, and unpaid"),
      ),
      h(
        "div",
        { class: "panel" },
        table("Submissions", columns, submissions.slice(this.#start, this.#start + pageSize)),
      ),
      this.#pager(submissions.length, pageSize),
      nothing("Nobody has checked that the labels and answers of invited people are right."),
      nothing("Unchecked items were accepted although validators could not judge their class or language."),
      nothing(`Look at the data yourself: ${limits}.`),
    ];
  }

  #notes(submission) {
    return h(
      "div",
      { class: "row" },
      submission.was_invited && tag("invited", "good"),
      submission.unchecked > 0 && tag(`${count(submission.unchecked)} unchecked`),
      submission.reasons !== "" && h("span", { class: "quiet" }, submission.reasons),
    );
  }

  #submissionButtons(submission) {
    const { number } = submission;
    const [keepText, keep] = submission.is_dropped ? ["Undo drop", "restore"] : ["Drop all", "drop"];
    return h(
      "div",
      { class: "row" },
      submission.rejected < sizeOf(submission) &&
        this.#button(`submission-${number}`, keepText, { action: keep, submission: number }),
    );
  }

  #submission({ submissions, items, page_size: pageSize }) {
    const submission = submissions.find((each) => each.number === Number(this.#query.get("submission")));
    const state = this.#query.get("state");
    const title = h("h2", {}, this.#link("All submissions", {}), ` › Submission ${submission.number}`);
    const cards = items.map((item) => this.#item(submission, item));
    return [
      h(
        "div",
        { class: "panel" },
        h("div", { class: "row spread" }, title, this.#submissionButtons(submission)),
        facts(["from", h("code", {}, submission.contributor)]),
        this.#notes(submission),
      ),
      this.#filters(submission, state),
      cards.length > 0 ? h("ul", { class: `items ${layout(items)}` }, cards) : nothing("No items here."),
      this.#pager(state ? submission[state] : sizeOf(submission), pageSize),
    ];
  }

  #filters(submission, chosen) {
    const link = (title, size, filter) => {
      const isChosen = (filter.state ?? null) === chosen;
      const attributes = { "aria-current": isChosen && "page" };
      return this.#link(`${title} (${count(size)})`, { submission: submission.number, ...filter }, attributes);
    };
    const byState = Object.entries(STATES).map(([state, title]) => link(title, submission[state], { state }));
    return h("nav", { "aria-label": "Items by state" }, link("All", sizeOf(submission), {}), byState);
  }

  #item(submission, item) {
    const isKept = item.state === "kept";
    const isFlagged = item.state === "flagged";
    const [text, action] = isKept || isFlagged ? ["Drop", "drop"] : ["Restore", "restore"];
    const canChange = item.state !== "rejected" && !submission.is_dropped;
    const labels = h(
      "div",
      { class: "row" },
      h("span", { class: "quiet" }, `Item ${item.index}`, !isKept && ` · ${item.state}`),
      item.flags.map((flag) => tag(flag, "bad")),
      item.reason !== "" && tag(item.reason),
    );
    const change = { action, submission: submission.number, items: [item.index] };
    const buttons = h(
      "div",
      { class: "row decision" },
      isFlagged && this.#button(`keep-${item.index}`, "Keep", { ...change, action: "restore" }),
      this.#button(`item-${item.index}`, text, change),
    );
    return h(
      "li",
      { class: "panel", "data-state": item.state },
      h("div", { class: "row spread" }, labels, canChange && buttons),
      contents(item),
    );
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
