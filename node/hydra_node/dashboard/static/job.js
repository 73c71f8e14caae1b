// The page of one training job or campaign.

import { command } from "./api.js";
import { campaignActions, campaignTiles, contributionTables, showReopening, withdrawnPanel } from "./collect.js";
import { at, bdi, buttonBar, facts, h, hint, panel, paragraph, show, table, tile, tileList, update } from "./dom.js";
import { showDrafts } from "./drafts.js";
import { account, amount, capitalized, count, isHosted, named, percent, phase } from "./format.js";
import { judgingPanels } from "./judging.js";
import { outcome } from "./outcome.js";
import { codeChooser, computersPanel, volunteerButton, waitingPeople } from "./people.js";
import { besideOthers, modelPanel, showTryBox } from "./results.js";
import { showSentences } from "./sentences.js";
import { button } from "./tasks.js";
import { assessment, curves, tiles } from "./training.js";
import { sharingPanel, showConsent, showTranscripts } from "./transcripts.js";

const NOTHING_TRAINED = "No step has been finished yet, so you will probably get no model.";

const part = (name, data, render) => update(`job-${name}`, data, render);

/** Empty the page while another job loads. */
export function clear() {
  for (const place of document.querySelectorAll("#job-page > div")) {
    place.replaceChildren();
    place.removeAttribute("data-key");
  }
  for (const id of ["drafts", "reopen", "job-sentences", "job-texts", "consent"]) at(id).hidden = true;
  delete at("job-page").dataset.stage;
  show("job-title", "Loading …");
}

/** Draw the page of a training job or a campaign. */
export function job({ page, tasks, group }) {
  if (!page) return show("job-title", "No such job");
  const title = page.title ?? named(page);
  show("job-title", bdi(title), " ", phase(page));
  document.title = `${title} · Hydra`;
  if (page.kind !== "campaign")
    part("sharing", [group?.speech_models, group?.shared_job], () => group && sharingPanel(page.number, group));
  if (page.kind === "model") return earlierModel(page, tasks);
  part("summary", page, () => summary(page));
  if (page.kind === "training") trainingJob(page, tasks, group);
  else campaign(page, tasks, group);
}

/** Draw the page of a job of which only the model is left, as after a backup was restored. */
function earlierModel({ number, result }, tasks) {
  const task = tasks[`model-${number}`];
  part("summary", number, () => h("p", { class: "lead" }, `Job ${number}`));
  part(
    "outcome",
    result,
    () =>
      result.length > 0 &&
      panel(
        "Result",
        result.map((line) => paragraph(capitalized(line))),
      ),
  );
  showTryBox(number, tasks);
  showDrafts(number, tasks);
  part("model", task, () => modelPanel({ number, model: true }, task));
}

function trainingJob(page, tasks, group) {
  const { number, progress } = page;
  const model = tasks[`model-${number}`];
  const comparison = tasks[`compare-${number}`];
  const isTraining = page.is_open && progress.certified < progress.steps;
  // The style sheet puts first whom the job waits for, then its curves, and in the end its result.
  const stage = progress.certified === 0 ? "waiting" : "training";
  at("job-page").dataset.stage = isTraining ? stage : "trained";
  const hasCheckpoint = Boolean(page.model) || page.curves.validation_loss.length > 1;
  const question = `Stop training? ${progress.certified > 0 ? "You keep the best model so far." : NOTHING_TRAINED}`;
  const stop = () => button("stop", "Stop training", () => command("cancel", { number }), { question, kind: "plain" });
  const warning = isTraining && page.warning;
  part("actions", [isTraining, question, warning], () => [
    warning && h("p", { class: "warning" }, capitalized(warning)),
    isHosted() && isTraining && buttonBar(stop()),
  ]);
  part(
    "people",
    [isTraining, group?.computers, group?.own_trainer, tasks.volunteer],
    () => isTraining && group && computersPanel(group, volunteerButton(group.own_trainer, tasks.volunteer)),
  );
  part("outcome", [page.assessment, page.outcome], () => [
    page.assessment && assessment(page.assessment),
    page.outcome && outcome(page.outcome, "Results by group"),
  ]);
  showTryBox(number, tasks);
  showDrafts(number, tasks);
  const showsModel = hasCheckpoint || (model && model.state !== "waiting");
  part("model", [showsModel, page.model, model], () => showsModel && modelPanel(page, model));
  part("others", [page.scored_jobs, comparison], () => besideOthers(number, page.scored_jobs, comparison));
  part("curves", page.curves, () => curves(page));
  // A hosted network learns who has computed how much only from the first audit.
  const hasAudits = !isHosted() || page.audits.settled > 0 || page.audits.trainers.some((each) => each.expelled);
  part("audits", page.audits, () => hasAudits && audits(page.audits));
}

function campaign(page, tasks, group) {
  const { number, is_open: isOpen, can_review: canReview, contributions } = page;
  part("model", page.groups, () => (!isHosted() || page.has_wants) && page.groups.length > 1 && groups(page.groups));
  part("curves", contributions?.judging, () => contributions?.judging && judgingPanels(number, contributions.judging));
  if (!isHosted()) {
    const review = h("a", { class: "button", href: `#review/${number}` }, "Review the data");
    part("audits", page.pay, () => page.pay && payForData(page.pay));
    return part("actions", canReview, () => canReview && buttonBar(review));
  }
  const actionData = [isOpen, canReview, page.can_change, page.items > 0, page.parts > 0, tasks[`dataset-${number}`]];
  part("actions", actionData, () => campaignActions(page, tasks));
  part("withdrawn", page.withdrawn_items, () => page.withdrawn_items > 0 && withdrawnPanel(page));
  showReopening(page, tasks[`reopen-${number}`]);
  showSentences(page, tasks[`sentences-${number}`]);
  showTranscripts(page, tasks, group);
  showConsent(page, tasks[`consent-${number}`]);
  const isArchive = page.takes_uploads === false;
  const everybody = group?.people ?? [];
  const codes = (isOpen || page.parts > 0) && group?.is_owner && group.invitations;
  part("outcome", [codes, page.title], () => codes && codeChooser("job-outcome", group, page.title));
  part("people", everybody, () => waitingPeople(everybody));
  part(
    "audits",
    [contributions, everybody],
    () => contributions && !isArchive && contributionTables(contributions, everybody, group?.code_names),
  );
}

function groups(rows) {
  const accepted = (row) => (row.submitted === null ? "–" : `${count(row.accepted)} of ${count(row.submitted)}`);
  const columns = [
    ["Group", (row) => row.group],
    ["Bonus if invited", (row) => (row.extra_percent ? `+${row.extra_percent}%` : "–"), "number"],
    ["In the reference", (row) => count(row.reference), "number"],
    ["Accepted", accepted, "number"],
  ];
  return panel("Coverage", table("Coverage by group", columns, rows));
}

function summary(page) {
  const { sponsor, description, title, ended, stopped } = page;
  const hasResult = isHosted() && page.ended_at > 0 && Boolean(page.assessment?.outcome); // which says it better
  const origin = [
    named(page),
    " · by ",
    account(sponsor.name, sponsor.account),
    description && !isHosted() && [" · ", bdi(description)],
  ];
  return [
    h("p", { class: "lead" }, origin),
    title === null && hint("Waiting for the description …"),
    stopped ? stoppedNotice(stopped) : ended && page.phase !== "settled" && facts(["ended because", ended]),
    !hasResult &&
      page.takes_uploads !== false &&
      tileList(page.kind === "training" ? tiles(page) : paidOrCollected(page)),
  ];
}

/** Say that the host has stopped a job because of a withdrawal, with a link to the job that follows it. */
function stoppedNotice({ text, follow_up: next }) {
  const link = next > 0 && h("a", { id: "follow-up", href: `#job/${next}` }, `Go to job ${next}`);
  return h("p", { class: "warning" }, `${capitalized(text)}. `, link);
}

function paidOrCollected(page) {
  if (isHosted()) return campaignTiles(page);
  return [
    tile("Submissions", count(page.count)),
    tile("Awarded", amount(page.awarded_wei), ["of ", amount(page.reward_wei)]),
    tile("Validators' fee", amount(page.validator_fee_wei), "from the reward"),
    page.refunded_wei && tile("Refunded", amount(page.refunded_wei), "the rest of the reward"),
    tile("Opening fee", amount(page.opening_fee_wei), "besides the reward"),
  ];
}

function payForData({ contributors, others }) {
  const columns = [
    ["Contributor", (who) => account(who.name, who.account)],
    ["Accepted", (who) => `${count(who.accepted)} of ${count(who.submitted)}`, "number"],
    ["Earned", (who) => amount(who.earned_wei), "number"],
    ["Claimed", (who) => amount(who.claimed_wei), "number"],
  ];
  return panel(
    "Pay for data",
    table("Pay by contributor", columns, contributors),
    others > 0 && hint(`${count(others)} more contributors have earned no more than these.`),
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
    ["Trainer", (who) => account(who.name === "page (computer)" ? "Browser tabs" : who.name, who.account)],
    (!isHosted() || trainers.some((who) => who.offense || who.expelled)) && ["Conduct", conduct],
    [isHosted() ? "Samples" : "Samples paid", (who) => count(who.samples), "number"],
    !isHosted() && [
      "Earned",
      (who) => [amount(who.earned_wei), who.slashed_wei && line([amount(who.slashed_wei), " slashed"], "bad")],
      "number",
    ],
  ];
  const warning = `These false steps were certified, and are part of the model: ${falseSteps.join(", ")}.`;
  return panel(
    isHosted()
      ? "Who has trained it"
      : ["Audits and pay ", !final && h("span", { class: "tag" }, "not final: can be appealed")],
    error && hint(`The latest result is unavailable: ${error}`),
    falseSteps.length > 0 && h("p", { class: "bad" }, warning),
    trainers.length ? table("Trainers", columns, trainers) : hint("No trainers have joined."),
    rate !== null && !isHosted() && hint(bestEffort || certification(rate)),
    hint(
      isHosted() ? `Samples are counted up to step ${count(settled)}.` : `Pay is settled for ${count(settled)} steps.`,
    ),
  );
}
