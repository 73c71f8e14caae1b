// The prompts that a campaign needs most from this visitor, one at a time.
// A host's page stores some dozens in advance, so that a speaker can go on without a connection.
// A prompt counts as answered while an unsent item has it. So removing the item offers it again, in every tab.

import { postJson } from "../request.js";
import { isHosted } from "../site.js";
import { get, set, update } from "../vendor/idb-keyval.js";
import { columnsAsked, parsePreviews } from "./items.js";
import { otherTabs, thisTab } from "./tabs.js";
import * as unsent from "./unsent.js";

/** @import { Prompt } from "./items.js" */

const [MAX_PROMPTS, MAX_PASSED] = [50, 10_000]; // as in gateway/data/campaigns.py
const FEW_PROMPTS = 5;
const sentKey = (draftKey) => `sent ${draftKey}`;

/** Remember the prompts of submitted items. A public gateway learns of them late. */
export function rememberAnswered(draftKey, items) {
  return update(sentKey(draftKey), (sent = []) => [...sent, ...indicesOf(items)]);
}

/** Forget the prompts of submitted items that the gateway has lost. */
export const forgetAnswered = (draftKey, items) => forgetSent(draftKey, indicesOf(items));

function forgetSent(draftKey, indices) {
  return update(sentKey(draftKey), (sent = []) => sent.filter((index) => !indices.includes(index)));
}

function indicesOf(items) {
  return items.filter((item) => item.prompt).map((item) => item.prompt.index);
}

/**
 * The prompts, such as sentences to read, that the page has fetched for a campaign and the visitor has yet to answer.
 */
export class PromptQueue {
  /** @type {Prompt | undefined} The one that the visitor is asked to answer. */
  current;
  _campaign;
  _draftKey;
  /** @type {Prompt[]} With those that unsent items answer. */
  _fetched = [];
  /** Not stored, so that a later visit offers them again. */
  _skipped = [];
  /** The campaign's `prompts_version`, which changes whenever the sponsor edits the prompts. */
  _version;
  _fetching;
  /** How many prompts the page knew when the gateway had no others. Only a removed item can change its answer. */
  _exhaustedAt;

  constructor(campaign, draftKey) {
    this._campaign = campaign;
    this._draftKey = draftKey;
    this._version = campaign.prompts_version;
  }

  /** Whether the gateway has no prompt left for this visitor. */
  get isExhausted() {
    return this._exhaustedAt !== undefined;
  }

  /** Take up the prompts that an earlier visit has stored. */
  async load() {
    this._fetched = (await get(`prompts ${this._draftKey}`)) ?? [];
  }

  skip() {
    this._skipped.push(this.current.index);
  }

  /**
   * Choose the next prompt if the current one is answered, skipped or outdated, or if an earlier one is free again.
   * @param {() => boolean} isBusy Whether the visitor has begun to answer the current one, which then stays.
   */
  async advance(isBusy) {
    const waiting = await this._waiting();
    if (isBusy() && this.current) return;
    const elsewhere = otherTabs().filter(({ campaign }) => campaign === this._campaign.number);
    const isFree = ({ index }) => !elsewhere.some((tab) => tab.index === index);
    // The prompt stays while it can, since the visitor may be reading it.
    const same = waiting.find(({ index }) => index === this.current?.index);
    this.current = same ?? waiting.find(isFree) ?? waiting[0];
  }

  /** Make a prompt the next one, as after its answer was removed, unless the sponsor may have changed it since. */
  offerAgain(prompt, isBusy) {
    if (prompt.version !== this._version) return;
    const ahead = isBusy || !this.current ? [prompt] : [prompt, this.current];
    this._fetched = [...ahead, ...this._fetched.filter(({ index }) => !ahead.some((each) => each.index === index))];
    if (!isBusy) this.current = undefined;
  }

  /** Let the next `fill` replace all prompts, since a withdrawal has freed some, or undoing one has answered them. */
  expire() {
    this._fetched = this._fetched.map((prompt) => ({ ...prompt, version: null }));
    this._exhaustedAt = undefined;
  }

  /** Fetch further prompts if few are waiting, and new ones in place of all if the campaign has another `version`. */
  async fill(visitor, version = this._version) {
    if (version !== this._version) this._exhaustedAt = undefined;
    this._version = version;
    const isHeavy = columnsAsked(this._campaign, "never").some(({ kind }) => ["image", "audio"].includes(kind));
    const count = isHosted && !isHeavy ? MAX_PROMPTS : FEW_PROMPTS;
    const waiting = await this._waiting();
    const isCurrent = this._fetched.every((prompt) => prompt.version === version);
    if (isCurrent && waiting.length > (isHosted ? count / 2 : 0)) return;
    if (!this._fetching)
      this._fetching = this._fetch(visitor, count, version).finally(() => {
        this._fetching = undefined;
      });
    await this._fetching;
  }

  async _waiting() {
    const passed = await this._passed();
    return this._fetched.filter(({ index }) => !passed.has(index));
  }

  /** Return the indices of the prompts that are answered or skipped. */
  async _passed() {
    // An item that is sent meanwhile would be in neither list if the unsent ones were read only afterward.
    const [earlier, sent = []] = [this._answered(), await get(sentKey(this._draftKey))];
    return new Set([...sent, ...earlier, ...this._answered(), ...this._skipped]);
  }

  /** Return the indices of the prompts that unsent items answer, apart from the one in this tab's fields. */
  _answered() {
    return indicesOf(unsent.all.filter((item) => item.draft === this._draftKey && item.heldBy !== thisTab));
  }

  async _fetch(visitor, count, version) {
    const sent = new Set(await get(sentKey(this._draftKey)));
    const passed = await this._passed();
    for (const index of [...this._skipped, ...this._answered()]) sent.delete(index);
    // The outdated ones stay until the answer is here, or a speaker who loses the connection would have none.
    const isKept = (prompt) => prompt.version === version && !passed.has(prompt.index);
    const known = new Set([...passed, ...this._fetched.filter(isKept).map(({ index }) => index)]);
    if (known.size === this._exhaustedAt) return;
    const url = `/data/campaigns/${this._campaign.number}/prompts?count=${count}&${visitor}`;
    // A host knows at once what it was sent. It offers such a prompt again only if the answer was withdrawn or lost.
    const asked = [...known].filter((index) => !(isHosted && sent.has(index)));
    const found = await postJson(url, asked.slice(-MAX_PASSED));
    if (found === null) return; // the gateway is still downloading them
    const again = found.map(({ index }) => index).filter((index) => sent.has(index));
    if (again.length > 0) await forgetSent(this._draftKey, again);
    const added = found.map((prompt) => ({ ...prompt, version, cells: parsePreviews(prompt.cells) }));
    this._fetched = [...this._fetched.filter(isKept), ...added];
    this._exhaustedAt =
      found.length < count && version === this._version ? known.size + found.length - again.length : undefined;
    if (isHosted) await set(`prompts ${this._draftKey}`, this._fetched);
  }
}
