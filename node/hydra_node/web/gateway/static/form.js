// The form in which a visitor collects items for a campaign.
// Its draft is kept in IndexedDB, because phones discard background tabs.

import { tokens } from "./amounts.js";
import { groupTable, moment, preview } from "./display.js";
import { at, field, h, reporting, showFacts } from "./dom.js";
import { charactersIn } from "./items.js";
import { get, set } from "./vendor/idb-keyval.js";

const CHOSEN = "hydra-campaign";
const MAX_LABELS_SHOWN = 12;
const MAX_ERRORS_SHOWN = 3;

export class Form {
  /** The network, as the gateway describes it. */
  chain;
  /** The chosen campaign. It stays chosen after it has closed, until another one opens. */
  campaign;
  /** The items of the chosen campaign's draft. */
  items = [];
  #campaigns = [];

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
    this.chain = chain;
    this.#campaigns = campaigns;
    const none = "No campaign is collecting photos or texts right now. New work appears here by itself.";
    const others = all.length > campaigns.length ? " Others want files, which need the command line." : "";
    at("data-note").textContent = campaigns.length ? "" : none + others;
    at("data").hidden = !campaigns.length;
    const menu = at("campaign");
    menu.hidden = campaigns.length < 2;
    this.#showExamples();

    // Replacing the options would close a menu that the visitor has opened.
    const numbers = campaigns.map((each) => each.number).join();
    if (numbers === menu.dataset.numbers) return;
    menu.dataset.numbers = numbers;
    const chosen = this.campaign?.number ?? Number(localStorage.getItem(CHOSEN));
    const index = campaigns.findIndex((each) => each.number === chosen);
    const titles = campaigns.map((each) => each.title);
    menu.replaceChildren(...options(titles, index));
    if (campaigns.length && (index < 0 || !this.campaign)) await this.choose();
  }

  /** Show the campaign that the menu selects, with its draft. */
  async choose() {
    this.campaign = this.#campaigns[Number(field("campaign").value)];
    localStorage.setItem(CHOSEN, this.campaign.number);
    showTerms(this.campaign, this.chain.currency);
    showControls(this.campaign);
    this.#showExamples();
    this.items = (await get(this.draftKey())) ?? [];
    this.#showItems();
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
        const most = campaign.max_items;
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

  /** Show the chosen campaign's example photos, which the gateway may get later than its terms. */
  #showExamples() {
    const latest = this.#campaigns.find((each) => each.number === this.campaign?.number);
    const { number, labels, example_labels: examples = [] } = latest ?? {};
    const key = `${number} ${examples}`;
    if (key === at("examples").dataset.key) return;
    at("examples").dataset.key = key;
    const entries = examples.map((label, index) => {
      const src = `/data/campaigns/${number}/examples/${index}.jpg`;
      return h("li", {}, h("img", { src, alt: `Example ${index + 1}` }), labels[label]);
    });
    at("examples").replaceChildren(...entries);
  }

  #showItems() {
    const { min_items: least, max_items: most } = this.campaign;
    at("items").replaceChildren(...this.items.map((item, index) => this.#entry(item, index)));
    at("count").textContent = `${this.items.length} added. Submit ${least} to ${most} at once.`;
    at("finish").hidden = !this.items.length;
    field("submit").disabled = this.items.length < least;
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

/** Show what a campaign wants and pays. */
function showTerms(campaign, currency) {
  const { kind, shape, labels, price_wei: price } = campaign;
  const wantsPhotos = kind === "photo";
  at("data-title").replaceChildren(wantsPhotos ? "Take photos" : "Write texts", h("bdi", {}, campaign.title));
  const reward = h("strong", { class: "good" }, tokens(campaign.reward_wei, currency));
  at("offer").replaceChildren(reward, `, shared by quality. Open until ${moment(campaign.seconds)}.`);
  at("seen-by").textContent = campaign.sealed
    ? "This gateway, the validators and the sponsor will see your items."
    : "Anyone can see your items after the deadline.";

  const unlisted = labels.length - MAX_LABELS_SHOWN;
  const facts = {
    Wanted: wantsPhotos
      ? `Photos, scaled to ${shape[1]} × ${shape[0]} pixels`
      : `Texts of up to ${charactersIn(shape[0])} characters`,
    Labels: labels.slice(0, MAX_LABELS_SHOWN).join(", ") + (unlisted > 0 ? ` and ${unlisted} more` : ""),
    Pay: price && `Up to ${tokens(price, currency)} an item, plus any extra pay`,
  };
  showFacts("wanted", facts);
  const extraPay = ({ extra_percent: extra }) => (extra ? `+${extra}%` : "–");
  const caption = "Most wanted (rare items also score higher)";
  at("groups").replaceChildren(groupTable(caption, campaign.groups, "Extra pay", extraPay));
}

function showControls({ kind, labels, licences, consent }) {
  at("label").replaceChildren(...options(labels));
  at("licence").replaceChildren(...options(licences));
  at("label-field").hidden = !labels.length;
  at("add-photos").hidden = kind !== "photo";
  at("add-texts").hidden = kind !== "text";
  at("consent-text").textContent = consent;
  field("consent").checked = false;
}
