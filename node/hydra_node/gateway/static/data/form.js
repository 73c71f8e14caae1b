// The form in which a visitor collects items for a campaign.
// Its draft is kept in IndexedDB, because phones discard background tabs.

import { showProgress } from "../display.js";
import { at, field, h, reporting } from "../dom.js";
import { get, set, update } from "../vendor/idb-keyval.js";
import { t } from "../words.js";
import { fetchAdmission, forgetLink, rememberLink, showAdmission } from "./admission.js";
import { showBrief, showExamples, showNews } from "./brief.js";
import { classColumn, Editor } from "./editor.js";
import { canCollect, options } from "./fields.js";
import { columnsAsked, listEntry, previewItem } from "./items.js";

const CHOSEN = "hydra-campaign";

export class Form {
  /** The network, as the gateway describes it. */
  chain;
  /** The chosen campaign. It stays chosen after it has closed, until another one opens. */
  campaign;
  /** @type {Editor | undefined} Absent if the page cannot collect the chosen campaign's columns. */
  editor;
  /** @type {import("./items.js").Item[]} The items of the chosen campaign's draft. */
  items = [];
  /** The conditions on which the visitor may submit to it, as last shown. */
  admission = {};
  #campaigns = [];
  #invitedTo;

  /** The number of the chosen campaign, or else of the one that was chosen on an earlier visit, or else 0. */
  get chosenNumber() {
    return this.campaign?.number ?? Number(localStorage.getItem(CHOSEN));
  }

  /** Take an invitation from the address bar, if there is one, and choose its campaign once that is offered. */
  followLink() {
    this.#invitedTo = rememberLink() ?? this.#invitedTo;
  }

  /** Go on without the chosen campaign's invitation. */
  async dropLink() {
    forgetLink(this.campaign.number);
    await this.#refresh();
  }

  /** Return the key under which a campaign's draft is stored. */
  draftKey({ number, columns } = this.campaign) {
    return `draft ${this.chain.registry} ${number} ${columns.map((column) => column.name)}`;
  }

  /** Return the position in the menu of the campaign that a draft belongs to, or -1 if it has closed. */
  indexOf(draftKey) {
    return this.#campaigns.findIndex((each) => this.draftKey(each) === draftKey);
  }

  /** Offer the gateway's open campaigns. */
  async offer({ chain, campaigns }) {
    if (at("data-form").inert) return; // the campaign must not change under a submission that is being sent
    campaigns.sort((a, b) => Number(canCollect(b)) - Number(canCollect(a)));
    this.chain = chain;
    this.#campaigns = campaigns;
    const none = t("No campaign is collecting data right now. New work appears here by itself.");
    at("data-note").textContent = campaigns.length ? "" : none;
    at("data").hidden = !campaigns.length;
    this.#fillMenu();
    const invited = campaigns.findIndex((each) => each.number === this.#invitedTo);
    if (invited >= 0) {
      field("campaign").value = String(invited);
      this.#invitedTo = undefined;
    }
    const selected = campaigns[Number(field("campaign").value)];
    if (selected && selected.number !== this.campaign?.number) await this.choose();
    else await this.#refresh();
  }

  #fillMenu() {
    const menu = at("campaign");
    menu.hidden = this.#campaigns.length < 2;
    // Replacing the options would close a menu that the visitor has opened.
    const numbers = this.#campaigns.map((each) => each.number);
    if (numbers.join() === menu.dataset.numbers) return;
    menu.dataset.numbers = numbers.join();
    const titles = this.#campaigns.map((each) => each.title);
    menu.replaceChildren(...options(titles, numbers.indexOf(this.chosenNumber)));
  }

  /** Show the campaign that the menu selects, with its draft. */
  async choose() {
    const campaign = this.#campaigns[Number(field("campaign").value)];
    // First, so that one campaign's items are never saved as the draft of another.
    this.items = (await get(this.draftKey(campaign))) ?? [];
    this.campaign = campaign;
    localStorage.setItem(CHOSEN, campaign.number);
    this.admission = {};
    showBrief(campaign);
    this.editor?.close();
    this.editor = canCollect(campaign) ? new Editor(this) : undefined;
    this.editor?.mount();
    this.#showItems();
    await this.#refresh();
  }

  /** Replace the draft's items. */
  async keep(items) {
    this.items = items;
    this.#showItems();
    await set(this.draftKey(), items);
  }

  /** Add an item, which the next `keep` shows and stores. Throws if a submission has no room for it. */
  append(item) {
    const most = this.#mostItems();
    if (this.items.length >= most) throw new Error(t("A submission has at most {most} items.", { most }));
    this.items.push(item);
  }

  /** Take items out of any campaign's draft. */
  async remove(draftKey, items) {
    if (this.campaign && draftKey === this.draftKey()) await this.keep(without(this.items, items));
    else await update(draftKey, (draft = []) => without(draft, items));
  }

  /** Put earlier items back into the draft of their campaign, which must be open. */
  async restore(draftKey, items) {
    field("campaign").value = String(this.indexOf(draftKey));
    await this.choose();
    // They are still there if the gateway's answer never came.
    await this.keep([...this.items, ...without(items, this.items)]);
  }

  /** Show the latest state of the chosen campaign, and of the visitor's invitation to it. */
  async #refresh() {
    const latest = this.#campaigns.find((each) => each.number === this.campaign?.number);
    if (!latest) return;
    showNews(latest, this.chain.currency);
    const admission = await fetchAdmission(this.chain, latest.number);
    const isChosen = () => latest.number === this.campaign.number; // the visitor may choose another meanwhile
    if (!isChosen()) return;
    // Consent was to the earlier guarantee, and a tap may already be on its way.
    if (admission.unchecked < Math.min(this.items.length, this.admission.unchecked)) field("consent").checked = false;
    this.admission = admission;
    showAdmission(latest.number, admission);
    this.#showCount();
    if (admission.room) await this.editor?.refresh();
    await showExamples(latest, isChosen);
  }

  #mostItems() {
    return Math.min(this.campaign.max_items, this.admission.room ?? Infinity);
  }

  #showItems() {
    at("items").replaceChildren(...this.items.map((item, index) => this.#entry(item, index)));
    this.#showCount();
  }

  #showCount() {
    const [count, least, most] = [this.items.length, this.admission.min_items ?? 1, this.#mostItems()];
    at("count").textContent =
      count < least
        ? t("{count} added. Add {more} more to submit.", { count, more: least - count })
        : t("{count} added. You can submit up to {most}.", { count, most });
    showProgress("count-progress", count, count < least ? least : most);
    at("count-progress").hidden = !count;
    at("collect").hidden = !(this.editor && this.admission.room);
    at("finish").hidden = !count;
    field("submit").disabled = count < least || count > most;
  }

  #entry(item, index) {
    const number = index + 1;
    const label = classColumn(this.campaign);
    const others = columnsAsked(this.campaign, "each").filter((column) => column !== label);
    const click = reporting("add-status", () => this.keep(without(this.items, [item])));
    const name = t("Remove item {number}", { number });
    const remove = h("button", { type: "button", class: "remove", "aria-label": name, click }, "×");
    return listEntry(previewItem(others, item), label && this.#labelMenu(label, item, number), remove);
  }

  #labelMenu({ name, names }, item, number) {
    const change = reporting("add-status", ({ target }) => {
      item.cells.set(name, names[target.value]);
      return set(this.draftKey(), this.items);
    });
    const choices = options(names, names.indexOf(item.cells.get(name)));
    return h("select", { "aria-label": t("Label of item {number}", { number }), change }, choices);
  }
}

function without(items, others) {
  const ids = new Set(others.map((item) => item.id));
  return items.filter((item) => !ids.has(item.id));
}
