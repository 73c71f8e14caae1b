// The prompts that a campaign needs most from this visitor, one at a time.

import { postJson } from "../request.js";
import { get, update } from "../vendor/idb-keyval.js";
import { parsePreviews } from "./items.js";

const MAX_PASSED = 10_000; // as in gateway/data/routes.py
const sentKey = (draftKey) => `sent ${draftKey}`;

/** Remember the prompts of submitted items. The gateway learns of them late. */
export function rememberAnswered(draftKey, items) {
  return update(sentKey(draftKey), (sent = []) => [...sent, ...indicesOf(items)]);
}

function indicesOf(items) {
  return items.filter((item) => item.prompt).map((item) => item.prompt.index);
}

export class PromptQueue {
  /** Whether the gateway has no prompt left for this visitor. */
  isExhausted = false;
  #campaign;
  #draftKey;
  /** @type {import("./items.js").Prompt[]} */
  #waiting = [];
  /** Not stored, so that a later visit offers them again. */
  #skipped = [];
  #fetching;

  constructor(campaign, draftKey) {
    this.#campaign = campaign;
    this.#draftKey = draftKey;
  }

  get current() {
    return this.#waiting[0];
  }

  advance() {
    this.#waiting.shift();
  }

  skip() {
    this.#skipped.push(this.#waiting.shift().index);
  }

  /** Fetch further prompts if none is waiting. The current one never changes: the visitor may be answering it. */
  async fill(visitor, draftItems) {
    if (this.current) return;
    this.#fetching ??= this.#fetch(visitor, draftItems).finally(() => {
      this.#fetching = undefined;
    });
    await this.#fetching;
  }

  async #fetch(visitor, draftItems) {
    const sent = (await get(sentKey(this.#draftKey))) ?? [];
    const passed = [...sent, ...this.#skipped, ...indicesOf(draftItems)].slice(-MAX_PASSED);
    const found = await postJson(`/data/campaigns/${this.#campaign}/prompts?${visitor}`, passed);
    if (found === null) return; // the gateway is still downloading them
    this.#waiting = found.map(({ index, cells }) => ({ index, cells: parsePreviews(cells) }));
    this.isExhausted = found.length === 0;
  }
}
