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
  #campaign;
  #draftKey;
  /** @type {import("./items.js").Prompt[]} */
  #waiting = [];
  /** Not stored, so that a later visit offers them again. */
  #skipped = [];
  #fetching;
  /** How many prompts the page knew when the gateway had no others. Only a removed item can change its answer. */
  #exhaustedAt;

  constructor(campaign, draftKey) {
    this.#campaign = campaign;
    this.#draftKey = draftKey;
  }

  get current() {
    return this.#waiting[0];
  }

  /** Whether the gateway has no prompt left for this visitor. */
  get isExhausted() {
    return this.#exhaustedAt !== undefined;
  }

  /** Take up the prompts that an earlier visit has stored and not answered. */
  async load() {
    const [stored = [], passed] = [await get(`prompts ${this.#draftKey}`), await this.#passed()];
    this.#waiting = stored.filter(({ index }) => !passed.has(index));
  }

  /** Go on from a prompt that has been answered or skipped. */
  pass(prompt) {
    this.#waiting = this.#waiting.filter((each) => each !== prompt);
  }

  skip() {
    this.#skipped.push(this.#waiting.shift().index);
  }

  /** Fetch further prompts if few are waiting. The current one never changes: the visitor may be answering it. */
  async fill(visitor) {
    const isHeavy = columnsAsked(this.#campaign, "never").some(({ kind }) => ["image", "audio"].includes(kind));
    const count = isHosted && !isHeavy ? MAX_PROMPTS : FEW_PROMPTS;
    if (this.#waiting.length > (isHosted ? count / 2 : 0)) return;
    this.#fetching ??= this.#fetch(visitor, count).finally(() => {
      this.#fetching = undefined;
    });
    await this.#fetching;
  }

  async #passed() {
    const own = [...this.#waiting.map(({ index }) => index), ...this.#skipped];
    const answered = indicesOf(unsent.all.filter((item) => item.draft === this.#draftKey));
    return new Set([...((await get(sentKey(this.#draftKey))) ?? []), ...own, ...answered]);
  }

  async #fetch(visitor, count) {
    const passed = await this.#passed();
    if (passed.size === this.#exhaustedAt) return;
    const url = `/data/campaigns/${this.#campaign.number}/prompts?count=${count}&${visitor}`;
    const found = await postJson(url, [...passed].slice(-MAX_PASSED));
    if (found === null) return; // the gateway is still downloading them
    this.#waiting.push(...found.map((prompt) => ({ ...prompt, cells: parsePreviews(prompt.cells) })));
    this.#exhaustedAt = found.length < count ? passed.size + found.length : undefined;
    if (isHosted) await set(`prompts ${this.#draftKey}`, this.#waiting);
  }
}
