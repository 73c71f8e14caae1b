// What a visitor reads before it collects anything: what the campaign wants, what it pays, and when.

import { tokens } from "./amounts.js";
import { groupTable, showProgress, wait } from "./display.js";
import { at, h, showFacts, showText } from "./dom.js";
import { charactersIn } from "./items.js";

const TASKS = { photo: "Take photos", text: "Write texts", row: "Give table rows" };
const MAX_LABELS_SHOWN = 12;
const THIN_CLASSES_SHOWN = 3;

/** Show what stays the same while a campaign is open. */
export function showBrief(campaign) {
  const { kind, shape, labels } = campaign;
  at("data-title").replaceChildren(TASKS[kind], h("bdi", {}, campaign.title));
  at("instructions").textContent = campaign.instructions;
  const languageNames = new Intl.DisplayNames("en", { type: "language" });
  showFacts("needed", {
    "Most wanted": mostWanted(campaign).join(", "),
    Languages: campaign.languages.map((code) => languageNames.of(code)).join(", "),
  });
  at("seen-by").textContent = campaign.sealed
    ? "This gateway, the validators and the sponsor will see your items."
    : "Anyone can see your items after the deadline.";

  const unlisted = labels.length - MAX_LABELS_SHOWN;
  showFacts("wanted", {
    Photos: kind === "photo" && `Scaled to ${shape[1]} × ${shape[0]} pixels`,
    Texts: kind === "text" && `Up to ${charactersIn(shape[0])} characters`,
    Labels: labels.slice(0, MAX_LABELS_SHOWN).join(", ") + (unlisted > 0 ? ` and ${unlisted} more` : ""),
  });
  const bonus = ({ extra_percent: extra }) => (extra ? `+${extra}%` : "–");
  at("groups").replaceChildren(groupTable("Groups", campaign.groups, "Bonus if invited", bonus));
}

/** Show what changes: the examples, which the gateway gets later than the terms, the progress and the time left. */
export function showNews(campaign, currency) {
  const { price_wei: price, items_submitted: submitted, items_wanted: wanted } = campaign;
  showExamples(campaign);
  const pay = `Up to ${tokens(price, currency)} an item`;
  const times = `. Closes in ${wait(campaign.seconds)}, pays in about ${wait(campaign.pay_seconds)}.`;
  at("offer").replaceChildren(h("strong", { class: "good" }, pay), times);
  showProgress("campaign-progress", submitted, wanted);
  const surplus = submitted >= wanted ? " With more, the pay is shared." : "";
  showText("campaign-count", `The campaign has ${submitted} of ${wanted} items.${surplus}`);
}

/** Return the groups that the sponsor has named or, without any, the classes of which it has far fewer than of others. */
function mostWanted({ groups, wanted_groups: named }) {
  if (named) return groups.slice(0, named).map((each) => each.group);
  const largest = Math.max(...groups.map((each) => each.reference));
  const thin = groups.filter((each) => 2 * each.reference < largest);
  return thin.slice(0, THIN_CLASSES_SHOWN).map((each) => each.group);
}

function showExamples({ number, kind, labels, examples }) {
  const key = `${number} ${examples.length}`;
  if (key === at("examples").dataset.key) return;
  at("examples").dataset.key = key;
  const entries = examples.map(({ label, text }, index) => {
    if (kind !== "photo") return h("li", { class: "text" }, h("b", {}, labels[label]), h("div", { dir: "auto" }, text));
    const src = `/data/campaigns/${number}/examples/${index}.jpg`;
    return h("li", {}, h("img", { src, alt: `Example ${index + 1}` }), labels[label]);
  });
  at("examples").replaceChildren(...entries);
}
