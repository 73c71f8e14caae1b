// What visitors read before they give anything: what the campaign wants, what it pays, and what becomes of the data.

import { at, field, h, showFacts, showProgress, showText } from "../dom.js";
import { formatTokens, formatWait } from "../format.js";
import { getJson } from "../request.js";
import { language, t, translateDefault } from "../words.js";
import { consentButton } from "./consent.js";
import { canCollect } from "./fields.js";
import { columnsAsked, listEntry, parsePreviews } from "./items.js";

const RARE_CLASSES_SHOWN = 3;
const GROUP_ONLY = "Only for this group"; // as in datasets/lineage.py

/** Show what does not change while a campaign is open: its title, instructions, languages, license and consent. */
export function showBrief(campaign) {
  const { number, license } = campaign;
  at("data-title").replaceChildren(task(campaign), h("span", {}, h("bdi", {}, translateDefault(campaign.title))));
  at("instructions").textContent = campaign.instructions;
  at("judging-advice").hidden = !campaign.has_judgments;
  at("best-pay").hidden = Boolean(campaign.has_judgments);
  at("examples").replaceChildren();
  at("examples-title").hidden = true;
  const languageNames = Intl.DisplayNames && new Intl.DisplayNames(language, { type: "language" });
  showFacts("needed", {
    [t("Most wanted")]: mostWanted(campaign).join(", "),
    [t("Languages")]: campaign.languages.map((code) => languageNames?.of(code) ?? code).join(", "),
  });
  at("by-command").hidden = canCollect(campaign);
  at("command").textContent = `hydra-node data submit --campaign ${number} --file FILE`;

  at("voice-warning").hidden = !asksFor(campaign, "audio");
  at("seen-by").textContent = campaign.is_hosted
    ? t("What you submit reaches only the host, the sponsor, confirmed people, and members who train a model on it.")
    : t("What you submit is published.");
  at("license").textContent =
    license === GROUP_ONLY
      ? t("It is only for this group, and may not be published.")
      : t("You give it under the license {license}.", { license });
  at("consent-text").textContent = translateDefault(campaign.consent);
  field("consent").checked = false;
  at("spoken-consent").replaceChildren();
}

function asksFor(campaign, kind) {
  return columnsAsked(campaign, "each").some((column) => column.kind === kind);
}

function task(campaign) {
  if (campaign.has_judgments) return t("Compare answers");
  if (asksFor(campaign, "audio")) return t("Record your voice");
  if (asksFor(campaign, "image")) return t("Take photos");
  if (columnsAsked(campaign, "each").every((column) => column.role === "label")) return t("Choose labels");
  if (campaign.has_prompts) return t("Write answers");
  return campaign.modality === "text" ? t("Write texts") : t("Give table rows");
}

/** Show a campaign's price, its progress and the time until it closes. */
export function showNews(campaign, currency) {
  const { price_wei: price, items_submitted: count, items_wanted: total } = campaign;
  const pay = t("{amount} for each item that is accepted in full.", { amount: formatTokens(price, currency) });
  const times = { closing: formatWait(campaign.seconds), paying: formatWait(campaign.pay_seconds) };
  const schedule = t("Closes in {closing}, pays in about {paying}.", times);
  const caveat = campaign.has_judgments ? t("Guessing earns nothing.") : t("Rejected ones lower it.");
  at("offer").replaceChildren(h("strong", { class: "good" }, pay), " ", caveat, " ", schedule);
  const spoken = at("spoken-consent");
  if (campaign.has_spoken_consent && !spoken.hasChildNodes()) {
    spoken.append(consentButton({ collection: campaign.number }, "data-status"));
  }
  showText("closing", t("Closes in {closing}.", times));
  showProgress("campaign-progress", count, total);
  showText("campaign-count", t("The campaign has {count} of {total} items.", { count, total }));
}

/** Return the groups that the sponsor has named or, without any, the classes of which it has far fewer than of others. */
function mostWanted({ groups, wanted_groups: named }) {
  if (named) return groups.slice(0, named).map((each) => each.group);
  const largest = Math.max(...groups.map((each) => each.reference));
  const rare = groups.filter((each) => 2 * each.reference < largest);
  return rare.slice(0, RARE_CLASSES_SHOWN).map((each) => each.group);
}

/** Show the examples once the gateway has them, unless the campaign is no longer `isChosen` when they arrive. */
export async function showExamples({ number, has_examples: hasExamples }, isChosen) {
  if (!hasExamples || at("examples").hasChildNodes()) return;
  const examples = await getJson(`/data/campaigns/${number}/examples`);
  if (!isChosen()) return;
  at("examples").replaceChildren(...examples.map((cells) => listEntry(parsePreviews(cells))));
  at("examples-title").hidden = examples.length === 0;
}
