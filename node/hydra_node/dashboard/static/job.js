// The page of one training job or campaign.

import { at, facts, h, nothing, panel, post, show, table, tile } from "./dom.js";
import { account, amount, count, named, percent, phase, short, size } from "./format.js";
import { outcome } from "./outcome.js";
import { assessment, curves, tiles } from "./training.js";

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
    place.removeAttribute("data-key");
  }
  show("job-title", "Loading …");
}

export function job(page) {
  if (!page) return show("job-title", "No such job");
  const title = page.title ?? named(page);
  show("job-title", h("bdi", {}, title), " ", phase(page));
  document.title = `${title} · Hydra`;
  part("summary", page, () => summary(page));
  if (page.kind === "training") {
    part("outcome", [page.assessment, page.outcome], () => [
      page.assessment && assessment(page.assessment),
      page.outcome && outcome(page.outcome),
    ]);
    part("curves", page.curves, () => curves(page));
    const hasCheckpoint = Boolean(page.model) || page.curves.validation_loss.length > 1;
    part("model", [hasCheckpoint, page.model, page.export], () => hasCheckpoint && model(page));
    part("audits", page.audits, () => audits(page.audits));
  } else {
    part("model", page.groups, () => page.groups.length > 1 && groups(page.groups));
    part("audits", page.submissions, () => submissions(page));
  }
}

function groups(rows) {
  const columns = [
    ["Group", (row) => row.group],
    ["Bonus if invited", (row) => (row.extra_percent ? `+${row.extra_percent}%` : "–"), "number"],
    ["In the reference", (row) => count(row.reference), "number"],
    [
      "Accepted",
      (row) => (row.submitted === null ? "–" : `${count(row.accepted)} of ${count(row.submitted)}`),
      "number",
    ],
  ];
  return panel("Coverage", table("Coverage by group", columns, rows));
}

function summary(page) {
  const { sponsor, description, title, ended } = page;
  const origin = [
    named(page),
    " · by ",
    account(sponsor.name, sponsor.account),
    description && [" · ", h("bdi", {}, description)],
  ];
  return [
    h("p", { class: "lead" }, origin),
    title === null && nothing("No peer has provided the description yet."),
    ended && page.phase !== "settled" && facts(["ended because", ended]),
    h("dl", { class: "numbers" }, page.kind === "training" ? tiles(page) : campaignTiles(page)),
    page.can_review &&
      h("p", { class: "row" }, h("a", { class: "button", href: `#review/${page.number}` }, "Review the data")),
  ];
}

function campaignTiles(page) {
  return [
    tile("Submissions", count(page.count)),
    tile("Awarded", amount(page.awarded_wei), ["of ", amount(page.reward_wei)]),
  ];
}

function model({ number, model: cid, export: latest }) {
  const isOutdated = cid && latest.state === "ready" && !latest.is_final;
  const status = isOutdated ? { state: "none" } : latest;
  const prepare = () =>
    post(`/jobs/${number}/model`).catch((error) => alert(`Cannot prepare the model: ${error.message}`));
  const measured = Object.entries(status.metrics ?? {});
  const isMeasuring = status.state === "ready" && !status.metrics && !status.error;
  const action = status.state === "ready" ? "Prepare it again" : "Evaluate and prepare the download";
  const columns = [
    ["Measured on this machine", ([stage]) => `${stage} training`],
    ["Samples", ([, each]) => count(each.samples), "number"],
    ["Validation loss", ([, each]) => "loss" in each && short(each.loss), "number"],
  ];
  if (measured.every(([, each]) => Number.isFinite(each.accuracy)))
    columns.push(["Accuracy", ([, each]) => percent(each.accuracy), "number"]);
  return panel(
    ["Model ", !cid && h("span", { class: "tag" }, "not final")],
    facts(
      ["last certified parameters", cid ? h("code", {}, cid) : "published when the job is settled"],
      ["to replay the job", h("code", {}, `hydra-node job verify ${number}`)],
      ["to test it", h("code", {}, `hydra-node job evaluate ${number} --test FILE --group-by COLUMN`)],
    ),
    measured.length > 0 && table("Measured metrics", columns, measured),
    isMeasuring && h("p", { role: "status" }, "Measuring the model. You can already download it."),
    status.warnings?.map((text) => h("p", { class: "bad" }, `Warning: ${text}.`)),
    status.error && h("p", { class: "bad", role: "alert" }, status.error),
    status.state === "running" &&
      h("p", { role: "status" }, "Fetching and building the model. You can leave this page."),
    status.state !== "running" &&
      h(
        "p",
        { class: "buttons" },
        status.state === "ready" &&
          h(
            "a",
            { class: "button", href: `/jobs/${number}/model.zip`, download: true },
            `Download step ${count(status.step)} (${size(status.size)})`,
          ),
        !status.is_final && h("button", { id: "evaluate", type: "button", click: prepare }, action),
      ),
  );
}

/** Say what a certificate shows. Validators draw steps in secret, so nobody else knows which ones they have replayed. */
function certification(auditRate) {
  if (auditRate === 0) return "Certified: signatures checked, nothing replayed.";
  if (auditRate === 1) return "Certified: validators replay every step before they sign.";
  return `Certified: signatures checked. Validators are paid to replay a secret ${percent(auditRate)} of the steps.`;
}

function audits({ final, error, false_steps: falseSteps, trainers, settled, rate, best_effort: bestEffort }) {
  const line = (text, kind) => h("div", { class: kind }, text);
  const conduct = (who) => {
    if (who.offense) return line(`It ${who.offense}`, "bad");
    return who.expelled ? line("Expelled after a replay", "bad") : line("No offense found", "quiet");
  };
  const columns = [
    ["Trainer", (who) => account(who.name, who.account)],
    ["Conduct", conduct],
    ["Samples paid", (who) => count(who.samples), "number"],
    [
      "Earned",
      (who) => [amount(who.earned_wei), who.slashed_wei && line([amount(who.slashed_wei), " slashed"], "bad")],
      "number",
    ],
  ];
  const warning = `These false steps were certified, and are part of the model: ${falseSteps.join(", ")}.`;
  return panel(
    ["Audits and pay ", !final && h("span", { class: "tag" }, "not final: can be appealed")],
    error && nothing(`The latest result is unavailable: ${error}`),
    falseSteps.length > 0 && h("p", { class: "bad" }, warning),
    trainers.length ? table("Trainers", columns, trainers) : nothing("No trainers have joined."),
    rate !== null && nothing(bestEffort || certification(rate)),
    nothing(`Pay is settled for ${count(settled)} steps.`),
  );
}

function submissions(page) {
  const columns = [
    ["From", (row) => account(row.contributor, row.account)],
    ["Items", (row) => (row.items ? count(row.items) : ""), "number"],
    ["Accepted", (row) => (row.accepted === undefined ? "" : count(row.accepted)), "number"],
    ["Reward", (row) => row.reward_wei && amount(row.reward_wei), "number"],
    ["Notes", (row) => row.why || (["revealed", "settled"].includes(row.state) ? "" : row.state)],
  ];
  return panel(
    "Submissions",
    page.submissions.length ? table("Submissions", columns, page.submissions) : nothing("No submissions yet."),
    page.count > page.submissions.length && nothing(`and ${count(page.count - page.submissions.length)} more`),
  );
}
