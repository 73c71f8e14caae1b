// The data form and the visitor's submissions. Both are kept in IndexedDB, because phones discard background tabs.

import { tokens } from "./amounts.js";
import { at, h, reporting } from "./dom.js";
import { encode, photoItem, textItem } from "./items.js";
import { delMany, get, set, update } from "./vendor/idb-keyval.js";
import { contributor } from "./wallet.js";

const POLL_MS = 3000;
const STAGES = {
  queued: "Received. You can close this page: your items stay on this device until they are confirmed.",
  committed: "Submitted. You can close this page: the gateway does the rest.",
  revealed: "Published to the validators, who score it.",
  scored: "Scored. Fetching the verdicts …",
  failed: "The gateway could not submit this in time.",
  missed: "The gateway did not publish this in time, so it earns nothing.",
  revoked: "You revoked this submission.",
  unscored: "The validators reached no result, so nothing is paid.",
  unknown: "The gateway has no record of this submission.",
  offline: "The gateway does not answer. Trying again …",
};
const LOST = ["failed", "unknown"]; // stages from which the items can be submitted again
const UNCONFIRMED = ["queued", "committed", "offline", ...LOST];
const REASONS = {
  "out-of-distribution": "unlike what the campaign wants",
  "label-mismatch": "the label seems wrong",
  "exact-duplicate": "a copy of another item",
  "near-duplicate": "too similar to another item",
  incoherent: "too blurred, noisy or jumbled",
  "poor-submission": "too many other items were rejected",
  "too-few-items": "too few items were accepted",
};
let chain;
let campaigns = [];
let campaign;
let items = [];
let shown = "";

const moment = (seconds) => new Date(Date.now() + 1000 * seconds).toLocaleString([], { dateStyle: "medium", timeStyle: "short" });
const options = (names, chosen = 0) => names.map((name, value) => h("option", { value, selected: value === chosen }, name));
const preview = (item, index) => (item.thumbnail ? h("img", { src: item.thumbnail, alt: `Photo ${index + 1}` }) : h("div", {}, item.text));
const draftKey = ({ number, shape } = campaign) => `draft ${chain.registry} ${number} ${shape}`;
const keptKey = (id) => `kept ${id}`;

async function ask(path, query, body) {
  const request = query ? fetch(`/data/${path}?${new URLSearchParams(query)}`, { method: "POST", body }) : fetch(`/data/${path}`);
  const response = await request.catch(() => Promise.reject(new Error("The gateway cannot be reached.")));
  if (!response.ok) throw Object.assign(new Error(await response.text()), { status: response.status });
  return response.json();
}

/** Return a table of `groups`, with a last column whose cells `describe` makes. One group alone is not worth a table. */
function groupTable(caption, groups, heading, describe) {
  if (groups.length < 2) return "";
  const head = ["Group", "Sponsor has", heading].map((name) => h("th", { scope: "col" }, name));
  const row = (each) => h("tr", {}, h("th", { scope: "row" }, each.group), h("td", {}, String(each.reference)), h("td", {}, describe(each)));
  return h("table", {}, h("caption", {}, caption), h("thead", {}, h("tr", {}, head)), h("tbody", {}, groups.map(row)));
}

// The form

async function showCampaigns() {
  const found = await ask("campaigns");
  [chain, campaigns] = [found.chain, found.campaigns.filter((each) => each.kind)];
  const others = found.campaigns.length > campaigns.length ? " Others want files, which need the command line." : "";
  at("data-note").textContent = campaigns.length ? "" : `No campaign is collecting photos or texts right now. New work appears here by itself.${others}`;
  at("data").hidden = !campaigns.length;
  at("campaign").hidden = campaigns.length < 2;
  showExamples();
  const numbers = campaigns.map((each) => each.number).join();
  if (numbers === at("campaign").dataset.numbers) return;
  at("campaign").dataset.numbers = numbers;
  const index = campaigns.findIndex((each) => each.number === (campaign?.number ?? Number(localStorage.getItem("hydra-campaign"))));
  at("campaign").replaceChildren(...options(campaigns.map((each) => each.title), index));
  if (campaigns.length && (index < 0 || !campaign)) await choose();
}

/** Show the chosen campaign's example photos, which the gateway may get later than its terms. */
function showExamples() {
  const { number, labels, example_labels: examples = [] } = campaigns.find((each) => each.number === campaign?.number) ?? {};
  const key = `${number} ${examples}`;
  if (key === at("examples").dataset.key) return;
  at("examples").dataset.key = key;
  const photo = (index) => h("img", { src: `/data/campaigns/${number}/examples/${index}.jpg`, alt: `Example ${index + 1}` });
  at("examples").replaceChildren(...examples.map((label, index) => h("li", {}, photo(index), labels[label])));
}

async function choose() {
  campaign = campaigns[at("campaign").value];
  localStorage.setItem("hydra-campaign", campaign.number);
  const { kind, shape, labels, price_wei: price } = campaign;
  const facts = {
    Wanted: kind === "photo" ? `Photos, scaled to ${shape[1]} × ${shape[0]} pixels` : `Texts of up to ${shape[0]} bytes`,
    Labels: labels.slice(0, 12).join(", ") + (labels.length > 12 ? ` and ${labels.length - 12} more` : ""),
    Pay: price && `Up to ${tokens(price, chain.currency)} an item, plus any extra pay`,
  };
  const action = kind === "photo" ? "Take photos" : "Write texts";
  at("data-title").replaceChildren(action, h("bdi", {}, campaign.title));
  at("offer").replaceChildren(h("strong", { class: "good" }, tokens(campaign.reward_wei, chain.currency)), `, shared by quality. Open until ${moment(campaign.seconds)}.`);
  at("seen-by").textContent = campaign.sealed ? "This gateway, the validators and the sponsor will see your items." : "Anyone can see your items after the deadline.";
  showExamples();
  at("wanted").replaceChildren(...Object.entries(facts).flatMap(([name, value]) => (value ? [h("dt", {}, name), h("dd", {}, value)] : [])));
  const extraPay = ({ extra_percent: extra }) => (extra ? `+${extra}%` : "–");
  at("groups").replaceChildren(groupTable("Most wanted (rare items also score higher)", campaign.groups, "Extra pay", extraPay));
  at("label").replaceChildren(...options(labels));
  at("licence").replaceChildren(...options(campaign.licences));
  at("label-field").hidden = !labels.length;
  at("add-photos").hidden = kind !== "photo";
  at("add-texts").hidden = kind !== "text";
  at("consent-text").textContent = campaign.consent;
  at("consent").checked = false;
  items = (await get(draftKey())) ?? [];
  showItems();
}

function showItems() {
  const { labels, min_items: least, max_items: most } = campaign;
  const entry = (item, index) => {
    const relabel = ({ target }) => {
      item.label = Number(target.value);
      return set(draftKey(), items);
    };
    return h(
      "li",
      { class: campaign.kind },
      preview(item, index),
      labels.length > 0 && h("select", { "aria-label": `Label of item ${index + 1}`, change: reporting("add-status", relabel) }, options(labels, item.label)),
      h("button", { type: "button", "aria-label": `Remove item ${index + 1}`, click: reporting("add-status", () => keep(items.filter((each) => each !== item))) }, "×"),
    );
  };
  at("items").replaceChildren(...items.map(entry));
  at("count").textContent = `${items.length} added. Submit ${least} to ${most} at once.`;
  at("finish").hidden = !items.length;
  at("submit").disabled = items.length < least;
}

async function keep(next) {
  items = next;
  showItems();
  await set(draftKey(), items);
}

/** Add what `convert` makes of each source, and return the sources that it refused. */
async function add(sources, convert) {
  const [target, label, refused, errors] = [campaign, Number(at("label").value), [], new Set()];
  at("add-status").textContent = "Preparing …";
  for (const source of sources) {
    try {
      const item = await convert(source, target.shape);
      if (campaign !== target) break;
      if (items.length >= target.max_items) throw new Error(`A submission has at most ${target.max_items} items.`);
      items.push({ ...item, label });
    } catch (error) {
      refused.push(source);
      errors.add(error.message);
    }
  }
  await keep(items);
  return { refused, message: [...errors].slice(0, 3).join(" ") };
}

async function submit() {
  const [{ number, title, labels, licences, groups }, sent, signer] = [campaign, [...items], contributor(chain)];
  const draft = draftKey();
  at("data-form").inert = true;
  at("data-status").textContent = "Uploading …";
  try {
    const query = { campaign: number, licence: licences[at("licence").value], account: signer.address, payout: signer.payout };
    const { id, ...values } = await ask("submissions", query, encode(sent));
    at("data-status").textContent = "Signing …";
    const signatures = { signature: await signer.signCommit(number, values), permit: await signer.signPermit() };
    // Recorded first: the gateway may accept the submission even if its answer is lost.
    const previews = sent.map(({ thumbnail, text, label }) => ({ thumbnail, text, label: labels[label] }));
    await set(keptKey(id), sent);
    await update("submissions", (all = []) => [{ id, draft, title, groups, to: signer.payout || signer.address, items: previews }, ...all]);
    await ask(`submissions/${id}`, signatures).catch(async (error) => {
      if (error.status < 500) await forget(id);
      throw error;
    });
    if (campaign.number === number) await keep([]);
    at("consent").checked = false;
  } finally {
    at("data-form").inert = false;
  }
  await showSubmissions();
  at("submissions").scrollIntoView();
  return "Thank you. Your submission is listed below.";
}

// Submissions

/** Delete the full-size copy of a submission's items. Their thumbnails stay. */
const release = (id) => delMany([keptKey(id)]);

async function forget(id) {
  await update("submissions", (all) => all.filter((each) => each.id !== id));
  await release(id);
}

const campaignIndex = ({ draft }) => campaigns.findIndex((each) => draftKey(each) === draft);
const canRestore = (submission) => LOST.includes(submission.status.stage) && campaignIndex(submission) >= 0;

/** Put the items of a submission that the gateway has lost back into the form. */
async function restore(submission) {
  at("campaign").value = campaignIndex(submission);
  await choose();
  const content = (item) => item.thumbnail ?? item.text;
  const present = new Set(items.map(content)); // they are still there if the gateway's answer never came
  const kept = await get(keptKey(submission.id));
  await keep([...items, ...kept.filter((item) => !present.has(content(item)))]);
  await forget(submission.id);
  await showSubmissions();
  at("data").scrollIntoView();
  return "Your items are back in the form.";
}

function summary({ to, items: sent, status }) {
  const { stage, scores, fault, amount_wei: amount, currency, paid, seconds, error } = status;
  if (stage === "failed" && error) return `The gateway could not submit this: ${error}`;
  if (!scores) return STAGES[stage] + (stage === "committed" ? ` Scoring starts at ${moment(seconds)}.` : "");
  const pay = error ? `The pay could not be forwarded: ${error}` : BigInt(amount) ? `${tokens(amount, currency)} ${paid ? "paid" : "is being sent"} to ${to}.` : "Nothing is paid.";
  return `${scores.filter(Boolean).length} of ${sent.length} accepted${fault && ` (${fault})`}. ${pay}`;
}

function verdict({ scores, reasons, fault }, index) {
  if (!scores) return null;
  if (scores[index]) return h("div", { class: "verdict good" }, `Accepted, score ${scores[index]} of 64`);
  const reason = fault || reasons[index] || "no reason given";
  return h("div", { class: "verdict bad" }, `Rejected: ${REASONS[reason] ?? reason.replaceAll("-", " ")}`);
}

/** Return how each group fared in a scored campaign. The names were saved with the submission. */
function acceptance({ groups = [], status }) {
  const counts = new Map(status.groups?.map((each) => [each.number, each]));
  const scored = groups.filter((each) => counts.has(each.number)).map((each) => ({ ...each, ...counts.get(each.number) }));
  return groupTable("From all contributors", scored, "Accepted", (each) => `${each.accepted} of ${each.submitted}`);
}

async function showSubmissions() {
  if (at("data-form").inert) return; // a submission that is being sent would look lost
  const all = (await get("submissions")) ?? [];
  for (const each of all.filter(({ status }) => !status?.paid)) {
    each.status = await ask(`submissions/${each.id}`).catch((error) => ({ stage: error.status === 404 ? "unknown" : "offline" }));
    if (!UNCONFIRMED.includes(each.status.stage)) await release(each.id);
    // The gateway deletes its record after a month.
    if (each.status.paid && !each.status.error) await update("submissions", (now) => now.map((other) => (other.id === each.id ? each : other)));
  }
  const state = JSON.stringify([all.map(summary), all.map(canRestore)]);
  if (state === shown) return;
  shown = state;
  at("submissions").hidden = !all.length;
  const entries = ({ items: sent, status }) => sent.map((item, index) => (
    h("li", { class: item.thumbnail ? "photo" : "text" }, preview(item, index), item.label, verdict(status, index))
  ));
  const retry = (each) => h("button", { type: "button", click: reporting("data-status", () => restore(each)) }, "Try again with these items");
  at("submitted").replaceChildren(...all.map((each) => (
    h("article", {}, h("h3", {}, each.title), h("p", {}, summary(each)), canRestore(each) && retry(each), acceptance(each), h("ul", { class: "items" }, entries(each)))
  )));
}

async function poll() {
  try {
    if (!document.hidden) await Promise.all([showCampaigns(), showSubmissions()]);
  } catch (error) {
    at("data-note").textContent = error.message;
  }
  setTimeout(poll, POLL_MS);
}

at("campaign").addEventListener("change", reporting("add-status", choose));
at("data-form").addEventListener("submit", reporting("data-status", submit));
for (const id of ["camera", "photos"]) {
  at(id).addEventListener("change", reporting("add-status", async ({ target }) => {
    const { message } = await add([...target.files], photoItem);
    target.value = "";
    return message;
  }));
}
at("add-text").addEventListener("click", reporting("add-status", async () => {
  const { refused, message } = await add(at("texts").value.split("\n").map((line) => line.trim()).filter(Boolean), textItem);
  at("texts").value = refused.join("\n");
  return message;
}));
poll();
