// Page renderers. Each receives the data of the server-sent event with the same name.

import { facts, h, show, table } from "./dom.js";
import { account, amount, count, size, until, when } from "./format.js";
import { plot } from "./plot.js";

const nothing = (text) => h("p", { class: "quiet" }, text);
const phase = (each) => h("span", { class: "tag" }, each.phase, each.until ? [", ", until(each.until)] : "");
const named = (each) => (each.kind === "campaign" ? `Campaign ${each.number}` : `Training job ${each.number}`);

export function overview(page) {
  const { campaigns, jobs, items, validators, trainers, paid_wei: paid } = page.numbers;
  const number = (name, value) => h("div", {}, h("dt", {}, name), h("dd", {}, value));
  show(
    "numbers",
    number("data campaigns", count(campaigns)),
    number("training jobs", count(jobs)),
    number("items submitted", count(items)),
    number("validators", count(validators)),
    number("trainers", count(trainers)),
    number("paid out", amount(paid)),
  );
  const going = page.going_on.map((each) => {
    const link = h("a", { href: each.kind === "campaign" ? "#data" : "#training" }, named(each));
    return h("li", {}, link, " ", phase(each), " ", amount(each.reward_wei));
  });
  show("going-on", going.length ? h("ul", { class: "list" }, going) : nothing("No active campaigns or jobs."));
  const activity = page.happened.map((each) => h("li", {}, when(each.at), each.text));
  show("happened", activity.length ? h("ul", { class: "list" }, activity) : nothing("No activity yet."));
}

export function swarm(page) {
  const { shares } = page;
  const lines = shares?.peers.map((peer) => ({ name: peer.name, values: peer.samples }));
  const title = `Local batch size by trainer, job ${shares?.job}`;
  const figure = shares && plot({ id: "shares-table", title, x: shares.steps, xName: "step", lines });
  show("shares", figure && h("div", { class: "panel" }, figure));
  const columns = [
    ["Node", (node) => [h("strong", {}, node.name), h("br"), h("code", { class: "quiet", title: node.peer }, tail(node.peer))]],
    ["Connected to", (node) => (node.peers.length ? node.peers.map(connection) : h("span", { class: "quiet" }, "no peers"))],
    ["Received", (node) => size(node.received), "number"],
    ["Sent", (node) => size(node.sent), "number"],
  ];
  const nodes = () => h("div", { class: "panel" }, table("Local nodes", columns, page.nodes));
  show("nodes", page.nodes.length ? nodes() : nothing("No local nodes are running."));
}

const connection = (peer) => h("div", { title: peer.address }, peer.name || place(peer));
const tail = (id) => `…${id.slice(-8)}`;

/** Describe a remote peer by its ID suffix and host. */
const place = (peer) => [h("code", {}, tail(peer.peer)), ` at ${peer.address.split("/")[2] ?? "an unknown address"}`];

export function training(page) {
  show("jobs", page.jobs.length ? page.jobs.map(job) : nothing("No training jobs yet. To create one, see: hydra-node job create --help"));
}

function job(each) {
  const title = `Training job ${each.number}`;
  const curves = each.seen_here.flatMap((seen) => {
    const curve = (name, values) => {
      const title = `${name}, reported by ${seen.node}`;
      return plot({ id: `${name.split(" ")[0]}-${each.number}-${seen.node}`, title, x: seen.steps, xName: "step", lines: [{ name, values }], half: true });
    };
    return [curve("Loss", seen.loss), curve("Validation accuracy", seen.accuracy), curve("Throughput (samples/s, all trainers)", seen.samples_per_s)];
  });
  const trainers = [
    ["Trainer", (who) => account(who.name, who.account)],
    ["Verified earnings", (who) => amount(who.earned_wei), "number"],
    ["Slashed", (who) => who.slashed_wei && h("span", { class: "bad" }, amount(who.slashed_wei)), "number"],
  ];
  return h(
    "section",
    { class: "panel" },
    h("h2", {}, title, " ", phase(each)),
    facts(
      ["steps", count(each.steps)],
      ["reward", amount(each.reward_wei)],
      ["reward per verified sample", amount(each.rate_wei)],
      ["stake per trainer", amount(each.stake_wei)],
      ["rounds audited and settled", count(each.rounds.length)],
    ),
    h("div", { class: "columns" }, curves),
    each.trainers.length ? table(`Trainers of job ${each.number}`, trainers, each.trainers) : nothing("No trainers yet. Join with: hydra-node stake-and-train"),
  );
}

export function data(page) {
  show("campaigns", page.campaigns.length ? page.campaigns.map(campaign) : nothing("No campaigns yet. To create one, see: hydra-node campaign create --help"));
}

function campaign(each) {
  const rows = [
    ["Submission", (row) => String(row.number)],
    ["From", (row) => account(row.contributor, row.account)],
    ["Items", (row) => (row.items ? count(row.items) : ""), "number"],
    ["Accepted", (row) => (row.accepted === undefined ? "" : count(row.accepted)), "number"],
    ["Reward", (row) => row.reward_wei && amount(row.reward_wei), "number"],
    ["Notes", (row) => row.why || (row.state === "revealed" ? "" : row.state)],
  ];
  const asked = each.shape && `${each.shape.join(" × ")} values${each.classes > 1 ? ` and one of ${count(each.classes)} labels` : ""}`;
  return h(
    "section",
    { class: "panel" },
    h("h2", {}, each.title ?? `Campaign ${each.number}`, " ", phase(each)),
    facts(
      ["campaign", String(each.number)],
      ["reward", amount(each.reward_wei)],
      ["item format", asked],
      ["license", each.licences.join(" or ")],
      ["bond", amount(each.bond_wei)],
      ["readable by", each.shape && (each.sealed ? "validators, and the sponsor (paid items only)" : "anyone, once revealed")],
    ),
    each.title === null && nothing("The campaign's policy is unavailable: no peer is providing it."),
    each.submissions.length ? table(`Submissions to campaign ${each.number}`, rows, each.submissions) : nothing("No submissions yet."),
    each.count > each.submissions.length && nothing(`and ${count(each.count - each.submissions.length)} more`),
  );
}

export function money(page, claim) {
  const columns = [
    ["Account", (each) => [h("strong", {}, each.name), h("br"), h("code", { class: "quiet" }, each.account)]],
    ["Tokens", (each) => amount(each.tokens_wei), "number"],
    ["Gas balance", (each) => amount(each.gas_wei, "ETH"), "number"],
    ["Staked", (each) => stakes(each), "number"],
    ["Earned", (each) => amount(each.earned_wei), "number"],
    ["Claimable", (each) => each.claims.map((due) => owed(each, due, claim))],
  ];
  const accounts = () => h("div", { class: "panel" }, table("Accounts", columns, page.accounts));
  show("accounts", page.accounts.length ? accounts() : nothing("No local wallets. Create one with: hydra-node wallet new me"));
  show("escrow", page.jobs.length > 0 && [h("h2", {}, "Escrow by job"), page.jobs.map(escrow)]);
  const paid = [
    ["Time", (row) => when(row.at)],
    ["Recipient", (row) => account(row.name, row.account)],
    ["Job", (row) => String(row.job)],
    ["Amount", (row) => amount(row.amount_wei), "number"],
  ];
  show("payments", page.payments.length > 0 && [h("h2", {}, "Payments"), h("div", { class: "panel" }, table("Payments", paid, page.payments))]);
}

function stakes(each) {
  const parts = Object.entries(each.stakes).map(([role, wei]) => h("div", {}, amount(wei), ` as ${role}`));
  return each.thawing_wei === "0" ? parts : [parts, h("div", { class: "quiet" }, amount(each.thawing_wei), " unbonding")];
}

function owed(each, due, claim) {
  const way = each.in_browser
    ? h("button", { id: `claim-${due.job}`, type: "button", click: () => claim(due.job) }, "Claim")
    : h("code", { class: "quiet" }, `hydra-node claim --wallet ${each.name}`);
  return h("div", {}, amount(due.amount_wei), ` from job ${due.job} `, way);
}

function escrow(each) {
  const parts = [["paid", each.paid_wei], ["reserved for rewards", each.reserved_wei], ["unallocated", each.left_wei], ["refunded", each.refunded_wei], ["validator fee", each.fee_wei]];
  const part = (place) => `part-${place + 1}`;
  const bar = h("div", { class: "bar", "aria-hidden": "true" }, parts.map((_, place) => h("span", { class: part(place) })));
  // Set widths from script, because the Content Security Policy forbids inline styles.
  parts.forEach(([, wei], place) => { bar.children[place].style.width = `${(Number(wei) / (Number(each.deposited_wei) || 1)) * 100}%`; });
  return h(
    "section",
    { class: "panel" },
    h("h3", {}, named(each), ": ", amount(each.deposited_wei)),
    bar,
    facts(...parts.map(([name, wei], place) => [[h("i", { class: part(place) }), name], amount(wei)])),
  );
}

export function mine(page, act) {
  document.getElementById("mine-section").hidden = page.submissions.length === 0;
  const verbs = { submit: "Submit …", reveal: "Reveal …", claim: "Claim …", withdraw: "Withdraw the bond …" };
  show(
    "mine",
    page.submissions.map((each) =>
      h(
        "section",
        { class: "panel", id: each.key },
        h("h3", {}, `${each.file}, for campaign ${each.campaign}`),
        h("p", {}, each.words, each.until ? [", ", until(each.until)] : ""),
        h("p", { class: "quiet" }, each.notes),
        facts(["items", count(each.items)], ["size", size(each.size)], ["license", each.licence], ["CID", h("code", {}, each.cid)]),
        each.action && h("button", { id: `act-${each.key}`, type: "button", click: () => act(each.key, each.action) }, verbs[each.action]),
      ),
    ),
  );
}
