// The form in which a visitor collects items for a campaign.
// Its draft is kept in IndexedDB, because phones discard background tabs.

import { fetchAdmission, forgetLink, rememberLink, showAdmission } from "./admission.js";
import { showBrief, showNews } from "./brief.js";
import { preview, showProgress } from "./display.js";
import { at, field, h, reporting } from "./dom.js";
import { get, set } from "./vendor/idb-keyval.js";

const CHOSEN = "hydra-campaign";
const MAX_ERRORS_SHOWN = 3;

export class Form {
  /** The network, as the gateway describes it. */
  chain;
  /** The chosen campaign. It stays chosen after it has closed, until another one opens. */
  campaign;
  /** The items of the chosen campaign's draft. */
  items = [];
  /** The conditions on which the visitor may submit to it, as last shown. */
  admission = {};
  #campaigns = [];
  #invitedTo;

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
  draftKey({ number, shape } = this.campaign) {
    return `draft ${this.chain.registry} ${number} ${shape}`;
  }

  /** Return the position in the menu of the campaign that a draft belongs to, or -1 if it has closed. */
  indexOf(draftKey) {
    return this.#campaigns.findIndex((each) => this.draftKey(each) === draftKey);
  }

  /** Offer the gateway's open campaigns. */
  async offer({ chain, campaigns: all }) {
    const campaigns = all.filter((each) => each.kind);
    campaigns.sort((a, b) => Number(a.kind === "row") - Number(b.kind === "row")); // the page cannot collect rows
    this.chain = chain;
    this.#campaigns = campaigns;
    const none = "No campaign is collecting photos or texts right now. New work appears here by itself.";
    const others = all.length > campaigns.length ? " Others want files, which need the command line." : "";
    at("data-note").textContent = campaigns.length ? "" : none + others;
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
    const chosen = this.campaign?.number ?? Number(localStorage.getItem(CHOSEN));
    const titles = this.#campaigns.map((each) => each.title);
    menu.replaceChildren(...options(titles, numbers.indexOf(chosen)));
  }

  /** Show the campaign that the menu selects, with its draft. */
  async choose() {
    this.campaign = this.#campaigns[Number(field("campaign").value)];
    localStorage.setItem(CHOSEN, this.campaign.number);
    this.admission = {};
    showBrief(this.campaign);
    showControls(this.campaign);
    this.items = (await get(this.draftKey())) ?? [];
    this.#showItems();
    await this.#refresh();
  }

  /** Replace the draft's items. */
  async keep(items) {
    this.items = items;
    this.#showItems();
    await set(this.draftKey(), items);
  }

  /** Add what `convert` makes of each source. Return the sources that it refused, and a message that says why. */
  async add(sources, convert) {
    const campaign = this.campaign;
    const label = Number(field("label").value);
    const refused = [];
    const errors = new Set();
    at("add-status").textContent = "Preparing …";
    for (const source of sources) {
      try {
        const item = await convert(source, campaign.shape);
        if (this.campaign !== campaign) break; // the visitor chose another one meanwhile
        const most = this.#mostItems();
        if (this.items.length >= most) throw new Error(`A submission has at most ${most} items.`);
        this.items.push({ ...item, label });
      } catch (error) {
        refused.push(source);
        errors.add(error.message);
      }
    }
    await this.keep(this.items);
    return { refused, message: [...errors].slice(0, MAX_ERRORS_SHOWN).join(" ") };
  }

  /** Put earlier items back into the draft of their campaign, which must be open. */
  async restore(draftKey, items) {
    field("campaign").value = String(this.indexOf(draftKey));
    await this.choose();
    const content = (item) => item.thumbnail ?? item.text;
    const present = new Set(this.items.map(content)); // they are still there if the gateway's answer never came
    await this.keep([...this.items, ...items.filter((item) => !present.has(content(item)))]);
  }

  /** Show the latest state of the chosen campaign, and of the visitor's invitation to it. */
  async #refresh() {
    const latest = this.#campaigns.find((each) => each.number === this.campaign?.number);
    if (!latest) return;
    showNews(latest, this.chain.currency);
    const admission = await fetchAdmission(this.chain, latest.number);
    if (latest.number !== this.campaign.number) return; // the visitor chose another one meanwhile
    this.admission = admission;
    showAdmission(latest.number, admission);
    this.#showCount();
  }

  #mostItems() {
    return Math.min(this.campaign.max_items, this.admission.room ?? Infinity);
  }

  #showItems() {
    at("items").replaceChildren(...this.items.map((item, index) => this.#entry(item, index)));
    this.#showCount();
  }

  #showCount() {
    const [count, least, most] = [this.items.length, this.campaign.min_items, this.#mostItems()];
    const next = count < least ? `Add ${least - count} more to submit.` : `You can submit up to ${most}.`;
    at("count").textContent = `${count} added. ${next}`;
    showProgress("count-progress", count, least);
    at("collect").hidden = this.campaign.kind === "row" || Boolean(this.admission.refusal);
    at("finish").hidden = !count;
    field("submit").disabled = count < least || count > most;
  }

  #entry(item, index) {
    const { kind, labels } = this.campaign;
    const relabel = reporting("add-status", ({ target }) => {
      item.label = Number(target.value);
      return set(this.draftKey(), this.items);
    });
    const remove = reporting("add-status", () => this.keep(this.items.filter((each) => each !== item)));
    const name = `item ${index + 1}`;
    const menu = h("select", { "aria-label": `Label of ${name}`, change: relabel }, options(labels, item.label));
    const button = h("button", { type: "button", "aria-label": `Remove ${name}`, click: remove }, "×");
    return h("li", { class: kind }, preview(item, index), labels.length > 0 && menu, button);
  }
}

function options(names, chosen = 0) {
  return names.map((name, value) => h("option", { value, selected: value === chosen }, name));
}

function showControls({ number, kind, labels, license, consent }) {
  at("by-command").hidden = kind !== "row";
  at("command").textContent = `hydra-node data submit --campaign ${number} --file rows.csv`;
  at("label").replaceChildren(...options(labels));
  at("license").textContent = license;
  at("label-field").hidden = !labels.length;
  at("add-photos").hidden = kind !== "photo";
  at("add-texts").hidden = kind !== "text";
  at("consent-text").textContent = consent;
  field("consent").checked = false;
}
