// The page of one training job or campaign.

import { at, facts, h, nothing, panel, show, table, tile } from "./dom.js";
import { account, amount, count, named, percent, phase, short, size, when } from "./format.js";
import { escrowBar } from "./money.js";
import { curves, shares, tiles } from "./training.js";

const REASONS = {
  "out-of-distribution": "Off topic, or noise.",
  "label-mismatch": "Closer to another class than to its label.",
  "reply-mismatch": "The reply does not fit the prompt.",
  incoherent: "Its words, columns or pixels do not fit together.",
  "exact-duplicate": "Identical to an earlier item.",
  "near-duplicate": "Too similar to an earlier item.",
  "offensive-text": "Classified as hate speech.",
  "poor-submission": "Most of its submission was rejected.",
  "too-few-items": "Too few items of its submission passed.",
  "over-the-limit": "Beyond the limit per contributor.",
};
const SHOWN_TRANSACTIONS = 6;

const lookUp = (texts, key) => (Object.hasOwn(texts, key) ? texts[key] : "");
const button = (id, text, click, kind) => h("button", { id, type: "button", class: kind, click }, text);

/** Redraw a part of the page only if its data has changed, so that plots and selections survive updates. */
function part(name, data, render) {
  const place = at(`job-${name}`);
  const key = JSON.stringify(data);
  if (place.dataset.key !== key) show(place.id, render());
  place.dataset.key = key;
}

/** Empty the page while another job loads. */
export function clear() {
  for (const place of document.querySelectorAll("#job > div")) {
    place.replaceChildren();
    delete place.dataset.key;
  }
  show("job-title", "Loading …");
}

export function job(page) {
  if (!page) return show("job-title", "No such job");
  const title = page.title ?? named(page);
  show("job-title", h("bdi", {}, title), " ", phase(page));
  document.title = `${title} · Hydra`;
  part("summary", { ...page, transactions: null }, () => summary(page));
  if (page.kind === "training") {
    part("curves", page.curves, () => curves(page));
    part("shares", [page.timeline, page.segments], () => shares(page));
    part("model", [page.model, page.export], () => page.model && model(page));
    part("audits", page.audits, () => audits(page.audits));
    part("configuration", page.configuration, () => configuration(page.configuration));
  } else {
    part("model", page.groups, () => page.groups.length > 1 && groups(page.groups));
    part("audits", page.submissions, () => submissions(page));
    part("configuration", page.title, () => panel("Terms", campaignFacts(page)));
  }
  part("escrow", [page.escrow, page.ended], () => escrow(page));
  part("transactions", page.transactions, () => transactions(page.transactions));
}

function groups(rows) {
  const columns = [
    ["Group", (row) => row.group],
    ["Extra pay", (row) => (row.extra_percent ? `+${row.extra_percent}%` : "–"), "number"],
    ["In the reference", (row) => count(row.reference), "number"],
    ["Accepted", (row) => (row.submitted === null ? "–" : `${count(row.accepted)} of ${count(row.submitted)}`), "number"],
  ];
  return panel("Coverage", table("Coverage by group", columns, rows));
}

function summary(page) {
  const { sponsor, description, title, ended } = page;
  const origin = [named(page), " · by ", account(sponsor.name, sponsor.account), description && [" · ", h("bdi", {}, description)]];
  return [
    h("p", { class: "lead" }, origin),
    title === null && nothing("No peer has provided the description yet."),
    ended && page.phase !== "settled" && facts(["ended because", ended]),
    h("dl", { class: "numbers" }, page.kind === "training" ? tiles(page) : campaignTiles(page)),
  ];
}

function campaignTiles(page) {
  const awarded = BigInt(page.escrow.paid_wei) + BigInt(page.escrow.reserved_wei);
  return [tile("Submissions", count(page.count)), tile("Awarded", amount(awarded), ["of ", amount(page.reward_wei)])];
}

function campaignFacts(each) {
  const asked = each.shape && `${each.shape.join(" × ")} values${each.classes > 1 ? ` and one of ${count(each.classes)} labels` : ""}`;
  return facts(
    ["reward", amount(each.reward_wei)],
    ["item format", asked],
    ["license", each.licences.join(" or ")],
    ["bond", amount(each.bond_wei)],
    ["readable by", each.shape && (each.sealed ? "validators, and the sponsor (paid items only)" : "anyone, once revealed")],
  );
}

function escrow(page) {
  const cancel = h("code", {}, `hydra-node job cancel ${page.number}`);
  const hint = ["The deadline is ", when(page.work_end), ". To cancel as the sponsor, run ", cancel];
  return panel("Escrow", escrowBar(page.escrow), !page.ended && nothing(hint));
}

/** POST to the server. Errors carry its user-facing message. */
async function post(path) {
  const response = await fetch(path, { method: "POST" });
  if (!response.ok) throw new Error(await response.text());
}

function model({ number, model: cid, export: status }) {
  const prepare = (query) => () => post(`/jobs/${number}/model${query}`).catch((error) => alert(`Cannot prepare the model: ${error.message}`));
  const measured = Object.entries(status.metrics ?? {});
  const columns = [
    ["Measured on this machine", ([stage]) => `${stage} training`],
    ["Validation loss", ([, each]) => each.loss !== null && short(each.loss), "number"],
  ];
  if (measured.every(([, each]) => Number.isFinite(each.accuracy))) columns.push(["Accuracy", ([, each]) => percent(each.accuracy), "number"]);
  return panel(
    "Model",
    facts(["certified parameters", h("code", {}, cid)], ["to replay the job", h("code", {}, `hydra-node job verify ${number}`)]),
    measured.length > 0 && table("Measured metrics", columns, measured),
    status.warnings?.map((text) => h("p", { class: "bad" }, `Warning: ${text}.`)),
    status.error && h("p", { class: "bad", role: "alert" }, status.error),
    status.state === "running" && h("p", { role: "status" }, "Fetching and building the model. You can leave this page."),
    status.state !== "running" && h(
      "p",
      { class: "buttons" },
      status.state === "ready" && h("a", { class: "button", href: `/jobs/${number}/model.zip`, download: true }, `Download (${size(status.size)})`),
      !measured.length && button("evaluate", "Evaluate and prepare the download", prepare("?evaluate"), status.state === "ready" && "plain"),
      status.state !== "ready" && button("weights", "Prepare without evaluation", prepare(""), "plain"),
    ),
  );
}

function audits({ final, error, false_steps: falseSteps, trainers, settled }) {
  const line = (text, kind) => h("div", { class: kind }, text);
  const conduct = (who) => {
    if (who.offence) return line(`It ${who.offence}`, "bad");
    return who.expelled ? line("Expelled after a replay", "bad") : line("No offence found", "quiet");
  };
  const columns = [
    ["Trainer", (who) => account(who.name, who.account)],
    ["Conduct", conduct],
    ["Samples paid", (who) => count(who.samples), "number"],
    ["Earned", (who) => [amount(who.earned_wei), who.slashed_wei && line([amount(who.slashed_wei), " slashed"], "bad")], "number"],
  ];
  return panel(
    ["Audits and pay ", !final && h("span", { class: "tag" }, "not final: can be appealed")],
    error && nothing(`The latest result is unavailable: ${error}`),
    falseSteps.length > 0 && h("p", { class: "bad" }, `These false steps were certified, and are part of the model: ${falseSteps.join(", ")}.`),
    trainers.length ? table("Trainers", columns, trainers) : nothing("No trainers have joined."),
    nothing(`Pay is settled for ${count(settled)} steps.`),
  );
}

function configuration({ spec, rate_wei: rate, stake_wei: stake }) {
  const training = spec ? [
    ["optimizer", `${spec.optimizer.name}, learning rate ${spec.optimizer.lr}`],
    ["global batch", count(spec.global_batch)],
    ["local steps", spec.local?.steps],
    ["codec", spec.codec],
    ["first gradient", h("code", {}, spec.first_gradient)],
    ["audit rate", percent(spec.audit_rate)],
    ["validation split", percent(spec.validation_split)],
    ["dataset", h("code", {}, spec.provenance?.dataset || spec.dataset)],
  ] : [];
  return panel(
    "Configuration",
    facts(["pay per sample", amount(rate)], ["stake per trainer", amount(stake)], ...training),
    spec && h("details", { id: "spec" }, h("summary", {}, "Full spec"), h("pre", {}, JSON.stringify(spec, null, 2).split(/(?<=\n)/))),
  );
}

function transactions(rows) {
  const columns = [
    ["Time", (row) => when(row.at)],
    ["Effect", (row) => row.texts.map((text) => h("div", {}, text))],
    ["Hash", (row) => h("code", { class: "hash" }, row.hash)],
  ];
  const earlier = rows.slice(SHOWN_TRANSACTIONS);
  return panel(
    "Transactions",
    table("Transactions", columns, rows.slice(0, SHOWN_TRANSACTIONS)),
    earlier.length > 0 && h("details", { id: "earlier" }, h("summary", {}, `${earlier.length} earlier`), table("Earlier transactions", columns, earlier)),
  );
}

function submissions(page) {
  const columns = [
    ["From", (row) => account(row.contributor, row.account)],
    ["Items", (row) => (row.items ? count(row.items) : ""), "number"],
    ["Accepted", (row) => (row.accepted === undefined ? "" : count(row.accepted)), "number"],
    ["Reward", (row) => row.reward_wei && amount(row.reward_wei), "number"],
    ["Notes", (row) => row.why || (row.state === "revealed" ? "" : row.state)],
    ["Submission", (row) => (row.state === "revealed" ? h("a", { href: `#job/${page.number}/${row.number}` }, `Examples of ${row.number}`) : String(row.number))],
  ];
  return panel(
    "Submissions",
    page.submissions.length ? table("Submissions", columns, page.submissions) : nothing("No submissions yet."),
    page.count > page.submissions.length && nothing(`and ${count(page.count - page.submissions.length)} more`),
  );
}

export function examples(page) {
  const card = ({ index, verdict, score, fields, image }) => {
    const content = [
      image && h("img", { src: `/examples/${page.submission}/${index}.png`, alt: `Item ${index}` }),
      fields.map(([name, text]) => h("p", {}, h("span", { class: "quiet" }, name), " ", h("bdi", {}, text))),
    ];
    return h(
      "li",
      {},
      h("p", { class: score ? "good" : verdict === "not scored yet" ? "" : "bad" }, h("strong", {}, verdict.replaceAll("-", " "))),
      verdict === "offensive-text" ? h("details", {}, h("summary", {}, "Show"), content) : content,
      h("p", { class: "quiet" }, `Item ${index}. `, score ? `Score ${score} of 64.` : lookUp(REASONS, verdict)),
    );
  };
  part("examples", page, () => page && panel(
    `Examples of submission ${page.submission}`,
    facts(...page.counts.map(([verdict, times]) => [verdict.replaceAll("-", " "), count(times)])),
    !page.loaded && nothing(page.error ? `The content is not shown: ${page.error}.` : "Fetching the items …"),
    h("ul", { class: page.items.some((each) => each.image) ? "examples" : "examples wide" }, page.items.map(card)),
  ));
  if (page?.loaded) at("job-examples").scrollIntoView({ block: "nearest" });
}
