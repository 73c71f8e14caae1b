// The part of the form in which the visitor makes the next item: its prompt, and a field for each column. Columns that
// describe the visitor, such as a dialect, are called groups, and are asked only once.
// A recording or photo is stored as soon as it is taken, as an unsent item that this tab holds until it is added.
// What is typed is kept too, together with the prompt that it answers.

import { askVisitor, at, field, h, reporting, showText } from "../dom.js";
import { fillControls, keepTyped, loadTyped, readControls } from "../typed.js";
import { get, set } from "../vendor/idb-keyval.js";
import { t } from "../words.js";
import { visitorQuery } from "./admission.js";
import { Comparison } from "./comparing.js";
import { Fields, options, photoPickers } from "./fields.js";
import { checkCell, columnsAsked, previewItem, showCells } from "./items.js";
import { decodePhoto } from "./photos.js";
import { PromptQueue } from "./prompts.js";
import { canPaste, pasteControls } from "./rows.js";
import { announce, otherTabs, thisTab } from "./tabs.js";
import * as unsent from "./unsent.js";

/** @import { Form } from "./form.js" */

const MAX_ERRORS_SHOWN = 3;

const isClosed = (tab) => !otherTabs().some((each) => each.tab === tab);

/** Return the campaign's column of class labels if the visitor chooses one for each item, and otherwise undefined. */
export function classColumn(campaign) {
  return columnsAsked(campaign, "each").find(({ role, kind }) => role === "label" && kind === "category");
}

/** Return the column of photos or texts if an item has only that and a class. Many can then be added at once. */
function bulkColumn(campaign) {
  const [column, ...others] = columnsAsked(campaign, "each").filter((each) => each !== classColumn(campaign));
  const isPlain = !campaign.has_prompts && others.length === 0 && ["image", "text"].includes(column?.kind);
  return isPlain ? column : undefined;
}

/** The fields in which the visitor makes one item after another for the campaign that the `Form` has chosen. */
export class Editor {
  _form;
  _campaign;
  _groupFields = new Fields();
  _itemFields = new Fields();
  /** @type {PromptQueue | undefined} */
  _prompts;
  /** @type {Comparison | undefined} The fields of a campaign in which people judge answers. */
  _comparison;
  _shownPrompt;
  _isAdding = false;
  /** @type {{id: number, isStored: boolean} | undefined} The unsent item with the recording or photo in the fields. */
  _held;
  /** The prompt that is stored for the typed answer. */
  _keptPrompt;

  /** @param {Form} form */
  constructor(form) {
    this._form = form;
    this._campaign = form.campaign;
  }

  async mount() {
    const campaign = this._campaign;
    const bulk = bulkColumn(campaign);
    if (campaign.has_prompts) this._prompts = new PromptQueue(campaign, this._form.draftKey());
    if (campaign.has_judgments) this._comparison = new Comparison(campaign);
    if (this._comparison) this._itemFields = this._comparison.fields;
    else if (!bulk) this._itemFields = Fields.of(columnsAsked(campaign, "each"), new Map(), () => this._hold());
    this._groupFields = Fields.of(columnsAsked(campaign, "once"), this._groups());
    at("group-fields").replaceChildren(...this._groupFields.elements);
    at("fields").replaceChildren(...(bulk ? this._bulkControls(bulk) : this._itemFields.elements));
    at("many-rows").replaceChildren(...(!bulk && canPaste(campaign) ? [this._pasteControls()] : []));
    fillControls(at("group-fields"), loadTyped(this._groupsKey));
    at("group-fields").oninput = () => keepTyped(this._groupsKey, readControls(at("group-fields")));
    at("answer").oninput = () => this._keepTyped();
    at("prompt").replaceChildren();
    at("add").hidden = Boolean(bulk);
    at("skip").hidden = !campaign.has_prompts;
    const isAnswered = localStorage.getItem(this._groupsKey) !== null;
    this.showGroups(!isAnswered && this._groupFields.elements.length > 0);
    this._showPrompt();
    await this._prompts?.load();
    // Also from a tab that seems to be open, since it may have crashed. If it has not, it lets go.
    await this._takeUp(() => true);
    await this._restoreTyped();
    await this.update();
  }

  get _typedKey() {
    return `answer ${this._form.draftKey(this._campaign)}`;
  }

  /** Store what is typed into the fields now, or delete what was stored if that is nothing. */
  _keepTyped() {
    if (this._form.editor !== this) return;
    const [values, prompt] = [readControls(at("answer")), this._prompts?.current];
    keepTyped(this._typedKey, values && { values, hash: prompt?.hash });
    if (!values || prompt === this._keptPrompt) return;
    this._keptPrompt = prompt;
    // Apart from the text, since a picture or a recording is too large for localStorage.
    set(this._typedKey, prompt).catch((error) => showText("add-status", error.message));
  }

  /** Put back what an earlier visit has typed, under the same prompt. */
  async _restoreTyped() {
    const typed = loadTyped(this._typedKey);
    if (!typed) return;
    const prompt = this._prompts && (this._held ? this._prompts.current : await get(this._typedKey));
    if (this._form.editor !== this || prompt?.hash !== typed.hash || readControls(at("answer"))) return;
    if (this._prompts) this._prompts.current = prompt;
    fillControls(at("answer"), typed.values);
  }

  /** Release the microphone. */
  close() {
    this._held = undefined;
    this._itemFields.clear();
  }

  /** Whether the fields hold a recording or photo that is not added yet. */
  get isHolding() {
    return Boolean(this._held);
  }

  /** Whether the visitor can do nothing until the gateway sends prompts. */
  get isWaiting() {
    return Boolean(this._prompts) && !this._prompts.current && !this._prompts.isExhausted;
  }

  /** Store the recordings and photos in the fields, so that they outlast the tab. */
  async _hold() {
    if (this._form.editor !== this) return;
    const held = this._held ?? { id: this._form.newId(), isStored: false };
    this._held = held;
    const cells = new Map([...this._groups(), ...this._itemFields.media]);
    await this._form.store({ id: held.id, cells, prompt: this._prompts?.current, heldBy: thisTab });
    held.isStored = true;
  }

  /** Put an item that was never added back into the fields, if there is one whose tab `mayTakeFrom` allows. */
  async _takeUp(mayTakeFrom) {
    const draft = this._form.draftKey(this._campaign);
    const items = unsent.all.filter((item) => item.draft === draft && item.heldBy && mayTakeFrom(item.heldBy));
    const item = items.find(({ heldBy }) => isClosed(heldBy)) ?? items[0];
    if (!item || this._form.editor !== this || this._itemFields.isInUse) return;
    const held = { id: item.id, isStored: false };
    this._held = held;
    this._itemFields.showMedia(item.cells);
    if (this._prompts) this._prompts.current = item.prompt;
    this._showPrompt();
    await unsent.save([item], { heldBy: thisTab });
    held.isStored = true;
  }

  /** Follow a change of the unsent items, which another tab may have made. */
  async update() {
    const isHeld = (item) => item.id === this._held.id && item.heldBy === thisTab;
    if (this._held?.isStored && !this._isAdding && !unsent.all.some(isHeld)) this.close();
    await this._prompts?.advance(() => this._itemFields.isInUse);
    if (this._form.editor === this) this._showPrompt();
  }

  /** Ask for all prompts again at the next `refresh`. */
  expirePrompts() {
    this._prompts?.expire();
  }

  /** Remove an item from the draft, and ask for its prompt again. */
  async remove(item) {
    await unsent.remove([item]);
    if (item.prompt) this._prompts.offerAgain(item.prompt, this._itemFields.isInUse);
    await this.update();
  }

  get _groupsKey() {
    return `groups ${this._form.draftKey(this._campaign)}`;
  }

  /** @returns {Map<string, any>} */
  _groups() {
    return new Map(JSON.parse(localStorage.getItem(this._groupsKey)));
  }

  /** Store what the visitor has said about themselves, which is added to each later item, and go on to the items. */
  saveGroups() {
    localStorage.setItem(this._groupsKey, JSON.stringify([...this._groupFields.read()]));
    keepTyped(this._groupsKey, null);
    this.showGroups(false);
  }

  /** Show either the fields of the group columns, or their values and the next item. */
  showGroups(isAsking) {
    const columns = columnsAsked(this._campaign, "once");
    at("ask-groups").hidden = !isAsking;
    at("next-item").hidden = isAsking;
    at("saved-groups").hidden = columns.length === 0;
    if (isAsking) return;
    const cells = previewItem(columns, { cells: this._groups() });
    showText("group-values", cells.map(({ name, text }) => `${name}: ${text}`).join(", ") || t("No details given"));
  }

  /** Add what the fields hold to the draft, and go on to the next prompt. If storing it fails, the fields keep it. */
  async add() {
    if (this._isAdding) return; // a second tap would add it again
    const [cells, prompt] = [this._itemFields.read(), this._prompts?.current];
    if ([...cells.values()].every((value) => value === null)) throw new Error(t("Fill in the fields first."));
    this._isAdding = true;
    try {
      await this._append(cells, prompt, this._held?.id);
      await this._showNext();
    } finally {
      this._isAdding = false;
    }
    if (!this._prompts?.current) await this.refresh();
  }

  async skip() {
    if (this._isAdding || !this._prompts.current) return;
    const ask = () => askVisitor(t("Skip this, and delete your own answer?"), [], { yes: t("Yes, skip it") });
    if (this._comparison?.isWriting && !(await ask())) return;
    const held = this._held;
    this._prompts.skip();
    this.close();
    if (held) await unsent.remove([held]);
    await this._showNext();
    // The next poll fetches prompts in advance, so only a visitor who has none left waits for the gateway.
    if (!this._prompts.current) await this.refresh();
  }

  async _showNext() {
    // The prompt changes together with the fields, or a quick tap on Record would answer the old one again.
    await this._prompts?.advance(() => false);
    this.close();
    if (this._form.editor !== this) return;
    this._keepTyped();
    this._showPrompt();
    if (this._comparison) at("answer").scrollIntoView(); // two answers are higher than a phone's screen
    await this._takeUp(isClosed);
  }

  /** Fetch prompts if few are left or the campaign has another `promptsVersion`, and show the current one. */
  async refresh(promptsVersion = undefined) {
    await this._prompts?.fill(visitorQuery(this._campaign.number), promptsVersion);
    await this.update();
  }

  _showPrompt() {
    const prompt = this._prompts?.current;
    const isLacking = Boolean(this._prompts) && !prompt;
    const reason = this._prompts?.isExhausted ? t("You have answered or skipped everything.") : t("Preparing …");
    showText("no-prompt", isLacking ? reason : "");
    at("answer").hidden = isLacking;
    const isSame = prompt?.index === this._shownPrompt?.index && prompt?.hash === this._shownPrompt?.hash;
    const draw = () => (prompt && this._comparison ? this._comparison.show(prompt) : showCells(prompt?.cells ?? []));
    if (!isSame) at("prompt").replaceChildren(...draw());
    this._shownPrompt = prompt;
    announce(this._campaign.number, prompt?.index);
  }

  _append(cells, prompt = undefined, id = this._form.newId()) {
    return this._form.append({ id, cells: new Map([...this._groups(), ...cells]), prompt });
  }

  _pasteControls() {
    const append = async (cells) => {
      if (this._form.editor !== this) throw new Error(t("Choose this campaign above to submit these."));
      await this._append(cells);
      return this._form.items.length;
    };
    return pasteControls(columnsAsked(this._campaign, "each"), append, () => this._keepTyped());
  }

  _bulkControls(column) {
    const names = classColumn(this._campaign)?.names;
    // Nothing is chosen at first, because people tend to accept a default.
    const choices = names && h("select", { id: "label" }, h("option", { value: "" }), options(names, -1));
    const menu = choices ? h("label", {}, t("Label of what you add next"), choices) : "";
    if (column.kind === "image") {
      const convert = (file) => decodePhoto(file, column.shape);
      const addPhotos = async (files) => (await this._addMany(column, this._labelCells(), files, convert)).message;
      return [menu, photoPickers(addPhotos, true)];
    }
    const texts = h("textarea", { rows: 3, dir: "auto" });
    const addTexts = reporting("add-status", async () => {
      const shared = this._labelCells();
      const lines = texts.value.split("\n").map((line) => line.trim());
      // Storing takes a while. A second tap must not add these again, and what is typed meanwhile must stay.
      texts.value = "";
      const { refused, message } = await this._addMany(column, shared, lines.filter(Boolean), (line) => line);
      if (refused.length > 0) texts.value = [...refused, texts.value].join("\n");
      this._keepTyped();
      return message;
    });
    const button = h("button", { type: "button", click: addTexts }, t("Add texts"));
    return [menu, h("label", {}, t("Texts, one per line"), texts), button];
  }

  /** Return the cell with the chosen label in a list, which is empty if the campaign has no labels. */
  _labelCells() {
    const label = classColumn(this._campaign);
    if (label && field("label").value === "") throw new Error(t("Choose a label first."));
    return label ? [[label.name, label.names[field("label").value]]] : [];
  }

  /**
   * Add what `convert` makes of each source, with the `shared` cells.
   * Return the sources that were refused, and a message that says why.
   */
  async _addMany(column, shared, sources, convert) {
    const refused = [];
    const errors = new Set();
    showText("add-status", t("Preparing …"));
    for (const source of sources) {
      try {
        const value = await convert(source);
        if (this._form.editor !== this) break; // the visitor chose another campaign meanwhile
        checkCell(column, value);
        await this._append([...shared, [column.name, value]]);
      } catch (error) {
        refused.push(source);
        errors.add(error.message);
      }
    }
    return { refused, message: [...errors].slice(0, MAX_ERRORS_SHOWN).join(" ") };
  }
}
