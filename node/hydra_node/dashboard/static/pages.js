// Page renderers. Each receives the data of the server-sent event with the same name.

import { facts, h, show, table } from "./dom.js";
import { account, amount, count, ETHER, until, when } from "./format.js";

export const nothing = (text) => h("p", { class: "quiet" }, text);
export const phase = (each) => h("span", { class: "tag" }, each.phase, each.until ? [", ", until(each.until)] : "");
export const named = (each) => (each.kind === "campaign" ? `Campaign ${each.number}` : `Training job ${each.number}`);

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
    const link = h("a", { href: `#job/${each.number}` }, named(each));
    return h("li", {}, link, " ", phase(each), " ", amount(each.reward_wei));
  });
  show("going-on", going.length ? h("ul", { class: "list" }, going) : nothing("No active campaigns or jobs."));
  const activity = page.happened.map((each) => h("li", {}, when(each.at), each.text));
  show("happened", activity.length ? h("ul", { class: "list" }, activity) : nothing("No activity yet."));
}

export function training(page) {
  const columns = [
    ["Job", (each) => h("a", { href: `#job/${each.number}` }, named(each))],
    ["Model", (each) => each.title],
    ["Status", phase],
    ["Sponsor", (each) => each.sponsor],
    ["Reward", (each) => amount(each.reward_wei), "number"],
  ];
  const jobs = () => h("div", { class: "panel" }, table("Training jobs", columns, page.jobs));
  show("jobs", page.jobs.length ? jobs() : nothing("No training jobs yet. To create one, see: hydra-node job create --help"));
}

export function data(page) {
  show("campaigns", page.campaigns.length ? page.campaigns.map(campaign) : nothing("No campaigns yet. To create one, see: hydra-node campaign create --help"));
}

function campaign(each) {
  return h(
    "section",
    { class: "panel" },
    h("h2", {}, h("a", { href: `#job/${each.number}` }, each.title ?? `Campaign ${each.number}`), " ", phase(each)),
    campaignFacts(each),
    each.title === null && nothing("The campaign's policy is unavailable: no peer is providing it."),
  );
}

export function campaignFacts(each) {
  const asked = each.shape && `${each.shape.join(" × ")} values${each.classes > 1 ? ` and one of ${count(each.classes)} labels` : ""}`;
  return facts(
    ["campaign", String(each.number)],
    ["reward", amount(each.reward_wei)],
    ["item format", asked],
    ["license", each.licences.join(" or ")],
    ["bond", amount(each.bond_wei)],
    ["readable by", each.shape && (each.sealed ? "validators, and the sponsor (paid items only)" : "anyone, once revealed")],
  );
}

export function money(page) {
  const columns = [
    ["Account", (each) => [h("strong", {}, each.name), h("br"), h("code", { class: "quiet" }, each.account)]],
    ["Tokens", (each) => amount(each.tokens_wei), "number"],
    ["Gas balance", (each) => amount(each.gas_wei, ETHER), "number"],
    ["Staked", (each) => stakes(each), "number"],
    ["Earned", (each) => amount(each.earned_wei), "number"],
    ["Claimable", (each) => each.claims.map((due) => owed(each, due))],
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

function owed(each, due) {
  const way = h("code", { class: "quiet" }, `hydra-node claim --wallet ${each.name}`);
  return h("div", {}, amount(due.amount_wei), ` from job ${due.job} `, way);
}

function escrow(each) {
  const title = h("h3", {}, h("a", { href: `#job/${each.number}` }, named(each)), ": ", amount(each.deposited_wei));
  return h("section", { class: "panel" }, title, escrowBar(each));
}

export function escrowBar(each) {
  const parts = [["paid", each.paid_wei], ["reserved for rewards", each.reserved_wei], ["unallocated", each.left_wei], ["refunded", each.refunded_wei], ["validator fee", each.fee_wei]];
  const part = (place) => `part-${place + 1}`;
  const bar = h("div", { class: "bar", "aria-hidden": "true" }, parts.map((_, place) => h("span", { class: part(place) })));
  // Set widths from script, because the Content Security Policy forbids inline styles.
  parts.forEach(([, wei], place) => { bar.children[place].style.width = `${(Number(wei) / (Number(each.deposited_wei) || 1)) * 100}%`; });
  return [bar, facts(...parts.map(([name, wei], place) => [[h("i", { class: part(place) }), name], amount(wei)]))];
}
