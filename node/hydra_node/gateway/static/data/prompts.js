// The prompts that a campaign needs most from this visitor, one at a time.
// A host's page stores some dozens in advance, so that a speaker can go on without a connection.

import { postJson } from "../request.js";
import { isHosted } from "../site.js";
import { get, set, update } from "../vendor/idb-keyval.js";
import { columnsAsked, parsePreviews } from "./items.js";
import * as unsent from "./unsent.js";

const [MAX_PROMPTS, MAX_PASSED] = [50, 10_000]; // as in gateway/data/campaigns.py
const FEW_PROMPTS = 5;
const sentKey = (draftKey) => `sent ${draftKey}`;

/** Remember the prompts of submitted items. The gateway learns of them late. */
export function rememberAnswered(draftKey, items) {
  return update(sentKey(draftKey), (sent = []) => [...sent, ...indicesOf(items)]);
}

function indicesOf(items) {
  return items.filter((item) => item.prompt).map((item) => item.prompt.index);
}

/**
 * The prompts, such as sentences to read, that the page has fetched for a campaign and the visitor has yet to answer.
 */
export class PromptQueue {
  _campaign;
  _draftKey;
  /** @type {import("./items.js").Prompt[]} */
  _waiting = [];
  /** Not stored, so that a later visit offers them again. */
  _skipped = [];
  _fetching;
  /** How many prompts the page knew when the gateway had no others. Only a removed item can change its answer. */
  _exhaustedAt;

  constructor(campaign, draftKey) {
    this._campaign = campaign;
    this._draftKey = draftKey;
  }

  get current() {
    return this._waiting[0];
  }

  /** Whether the gateway has no prompt left for this visitor. */
  get isExhausted() {
    return this._exhaustedAt !== undefined;
  }

  /** Take up the prompts that an earlier visit has stored and not answered. */
  async load() {
    const [stored = [], passed] = [await get(`prompts ${this._draftKey}`), await this._passed()];
    this._waiting = stored.filter(({ index }) => !passed.has(index));
  }

  /** Go on from a prompt that has been answered or skipped. */
  pass(prompt) {
    this._waiting = this._waiting.filter((each) => each !== prompt);
  }

  skip() {
    this._skipped.push(this._waiting.shift().index);
  }

  /** Fetch further prompts if few are waiting. The current one never changes: the visitor may be answering it. */
  async fill(visitor) {
    const isHeavy = columnsAsked(this._campaign, "never").some(({ kind }) => ["image", "audio"].includes(kind));
    const count = isHosted && !isHeavy ? MAX_PROMPTS : FEW_PROMPTS;
    if (this._waiting.length > (isHosted ? count / 2 : 0)) return;
    if (!this._fetching)
      this._fetching = this._fetch(visitor, count).finally(() => {
        this._fetching = undefined;
      });
    await this._fetching;
  }

  async _passed() {
    const own = [...this._waiting.map(({ index }) => index), ...this._skipped];
    const answered = indicesOf(unsent.all.filter((item) => item.draft === this._draftKey));
    return new Set([...((await get(sentKey(this._draftKey))) ?? []), ...own, ...answered]);
  }

  async _fetch(visitor, count) {
    const passed = await this._passed();
    if (passed.size === this._exhaustedAt) return;
    const url = `/data/campaigns/${this._campaign.number}/prompts?count=${count}&${visitor}`;
    const found = await postJson(url, [...passed].slice(-MAX_PASSED));
    if (found === null) return; // the gateway is still downloading them
    this._waiting.push(...found.map((prompt) => ({ ...prompt, cells: parsePreviews(prompt.cells) })));
    this._exhaustedAt = found.length < count ? passed.size + found.length : undefined;
    if (isHosted) await set(`prompts ${this._draftKey}`, this._waiting);
  }
}
