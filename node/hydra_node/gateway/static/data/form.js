// The form in which a visitor collects items for a campaign.

import { at, field, h, reporting, showProgress } from "../dom.js";
import { currentAccount, currentPerson } from "../person.js";
import { isHosted } from "../site.js";
import { get, set } from "../vendor/idb-keyval.js";
import { t, translateDefault } from "../words.js";
import { fetchAdmission, forgetLink, rememberLink, showAdmission } from "./admission.js";
import { showBrief, showExamples, showNews } from "./brief.js";
import { classColumn, Editor } from "./editor.js";
import { canCollect, options } from "./fields.js";
import { columnsAsked, listEntry, previewItem } from "./items.js";
import { showUnsent } from "./leftovers.js";
import * as unsent from "./unsent.js";
import { Stage } from "./unsent.js";

const CHOSEN = "hydra-campaign";

/**
 * The state of the data section: the open campaigns, the chosen one, and the visitor's draft for it. A draft is the
 * list of items that the visitor has added and not yet submitted.
 */
export class Form {
  /** The network, as the gateway describes it. */
  chain;
  /** The chosen campaign. It stays chosen after it has closed, until another one opens. */
  campaign;
  /** @type {Editor | undefined} Absent if the page cannot collect the chosen campaign's columns. */
  editor;
  /** The conditions on which the visitor may submit to it, as last shown. */
  admission = {};
  _campaigns = [];
  _invitedTo;
  /** The campaign's progress when the admission was fetched. */
  _admittedAt;
  _lastId = 0;

  /** The items of the chosen campaign's draft. */
  get items() {
    return this.campaign ? unsent.inDraft(this.draftKey(), Stage.DRAFT) : [];
  }

  /** Whether the form is shown, and takes items. */
  get isCollecting() {
    const isOpen = this._campaigns.some((each) => each.number === this.campaign?.number);
    return Boolean(isOpen && this.editor && this.admission.room) && currentPerson()?.state !== "removed";
  }

  /** The number of the chosen campaign, or else of the one that was chosen on an earlier visit, or else 0. */
  get chosenNumber() {
    return this.campaign?.number ?? Number(localStorage.getItem(CHOSEN));
  }

  /** The numbers of the open campaigns that collect recordings. */
  get spokenNumbers() {
    return this._campaigns
      .filter((each) => each.columns.some(({ kind }) => kind === "audio"))
      .map((each) => each.number);
  }

  /** Take an invitation from the address bar, if there is one, and choose its campaign once that is offered. */
  followLink() {
    this._invitedTo = rememberLink() ?? this._invitedTo;
  }

  /** Go on without the chosen campaign's invitation. */
  async dropLink() {
    forgetLink(this.campaign.number);
    await this.refresh(true);
  }

  /** Return the name of a person's draft for a campaign. After a host's restore, a number can be another campaign's. */
  draftKey({ number, columns, prompts_cid: prompts, license } = this.campaign, account = currentAccount) {
    const names = columns.map((column) => column.name);
    return `draft ${this.chain.registry} ${number} ${names} ${prompts} ${license} ${account}`;
  }

  /** Return whether an item's campaign is open. */
  isOpen({ draft, account }) {
    return this._campaigns.some((each) => this.draftKey(each, account) === draft);
  }

  /** Return the position in the menu of the campaign that a draft belongs to, or -1 if it has closed. */
  indexOf(draftKey) {
    return this._campaigns.findIndex((each) => this.draftKey(each) === draftKey);
  }

  /** Take the gateway's latest list of open campaigns, fill the menu with it, and choose a campaign if necessary. */
  async offer({ chain, campaigns }) {
    if (at("data-form").inert) return; // the campaign must not change under a submission that is being sent
    campaigns.sort((a, b) => Number(canCollect(b)) - Number(canCollect(a)));
    this.chain = chain;
    this._campaigns = campaigns;
    const none = t("No campaign is collecting data right now. New work appears here by itself.");
    at("data-note").textContent = campaigns.length || !at("writing").hidden ? "" : none;
    at("data").hidden = !campaigns.length;
    this._fillMenu();
    const invited = campaigns.findIndex((each) => each.number === this._invitedTo);
    if (invited >= 0) {
      field("campaign").value = String(invited);
      this._invitedTo = undefined;
    }
    const selected = campaigns[Number(field("campaign").value)];
    const isAnother = selected && (!this.campaign || this.draftKey(selected) !== this.draftKey());
    if (isAnother) await this.choose();
    else this._showCount();
  }

  _fillMenu() {
    const menu = at("campaign");
    menu.hidden = this._campaigns.length < 2;
    // Replacing the options would close a menu that the visitor has opened.
    const numbers = this._campaigns.map((each) => each.number);
    if (numbers.join() === menu.dataset.numbers) return;
    menu.dataset.numbers = numbers.join();
    const titles = this._campaigns.map((each) => translateDefault(each.title));
    menu.replaceChildren(...options(titles, numbers.indexOf(this.chosenNumber)));
  }

  /** Show the campaign that the menu selects, with its draft. */
  async choose() {
    const campaign = this._campaigns[Number(field("campaign").value)];
    const admission = isHosted && (await get(`admission ${this.draftKey(campaign)}`));
    this.campaign = campaign;
    localStorage.setItem(CHOSEN, campaign.number);
    this.admission = admission || {};
    this._admittedAt = undefined;
    showBrief(campaign);
    if (isHosted) showAdmission(campaign.number, this.admission);
    this.editor?.close();
    this.editor = canCollect(campaign) ? new Editor(this) : undefined;
    await this.editor?.mount();
    this.showItems();
  }

  /** Store a new item in the draft. Throws if there is no room for it, or if it cannot be stored. */
  async append(item) {
    const most = this._mostItems();
    if (this.items.length >= most) {
      if (isHosted) throw new Error(t("This campaign has no room for more from you. Thank you."));
      throw new Error(t("A submission has at most {most} items.", { most }));
    }
    await this.store(item);
  }

  /** Store an item's `id`, `cells` and `prompt` as part of the chosen campaign's draft. */
  store(item) {
    const place = { campaign: this.campaign, account: currentAccount, draft: this.draftKey(), stage: Stage.DRAFT };
    return unsent.save([{ ...item, ...place }]);
  }

  /** Return the ID for a new item. */
  newId() {
    this._lastId = Math.max(this._lastId + 1, 1000 * Date.now());
    return this._lastId;
  }

  /** Show the latest state of the chosen campaign, and ask for the visitor's room if that is `isDue` or has changed. */
  async refresh(isDue) {
    const latest = this._campaigns.find((each) => each.number === this.campaign?.number);
    if (!latest) return;
    const isChosen = () => latest.number === this.campaign.number; // the visitor may choose another meanwhile
    showNews(latest, this.chain.currency);
    if (isDue || latest.items_submitted !== this._admittedAt) {
      const admission = await fetchAdmission(latest.number);
      if (!isChosen()) return;
      this._admittedAt = latest.items_submitted;
      await this._admit(admission);
    }
    if (this.admission.room) await this.editor?.refresh(latest.prompts_version);
    await showExamples(latest, isChosen);
  }

  async _admit(admission) {
    // Consent was to the earlier guarantee, and a tap may already be on its way.
    const hasLostCover = admission.unchecked < Math.min(this.items.length, this.admission.unchecked);
    if (hasLostCover && !isHosted) field("consent").checked = false;
    this.admission = admission;
    showAdmission(this.campaign.number, admission);
    this._showCount();
    if (isHosted) await set(`admission ${this.draftKey()}`, admission);
  }

  /** Return how many items the draft may have. A host's page splits them into several submissions. */
  _mostItems() {
    if (!isHosted) return Math.min(this.campaign.max_items, this.admission.room ?? Infinity);
    const submitted = unsent.all.filter((item) => item.draft === this.draftKey() && unsent.isSubmitted(item));
    return Math.max(0, (this.admission.total_room ?? 0) - submitted.length);
  }

  /** Draw the items of the draft, and their count. */
  showItems() {
    at("items").replaceChildren(...this.items.map((item, index) => this._entry(item, index)));
    this._showCount();
  }

  _showCount() {
    showUnsent(this);
    if (!this.campaign) return;
    const [count, least, most] = [this.items.length, this.admission.min_items ?? 1, this._mostItems()];
    // A host takes single items, and a person who has answered everything must not be asked for one more.
    const short = isHosted
      ? t("{count} added.", { count })
      : t("{count} added. Add {more} more to submit.", { count, more: least - count });
    at("count").textContent = count < least ? short : t("{count} added. You can submit up to {most}.", { count, most });
    showProgress("count-progress", count, count < least ? least : most);
    at("count-progress").hidden = !count;
    at("collect").hidden = !this.isCollecting;
    at("finish").hidden = !count;
    field("submit").disabled = count < least || (count > most && !isHosted);
  }

  _entry(item, index) {
    const number = index + 1;
    // A judge has seen no answers a and b to choose from in a menu.
    const label = this.campaign.has_judgments ? undefined : classColumn(this.campaign);
    const others = columnsAsked(this.campaign, "each").filter((column) => column !== label);
    const click = reporting("add-status", () => this.editor.remove(item));
    const name = t("Remove item {number}", { number });
    const remove = h("button", { type: "button", class: "remove", "aria-label": name, click }, "×");
    return listEntry(previewItem(others, item), label && this._labelMenu(label, item, number), remove);
  }

  _labelMenu({ name, names }, item, number) {
    const change = reporting("add-status", ({ target }) => {
      item.cells.set(name, names[target.value]);
      return unsent.save([item]);
    });
    const choices = options(names, names.indexOf(item.cells.get(name)));
    return h("select", { "aria-label": t("Label of item {number}", { number }), change }, choices);
  }
}
