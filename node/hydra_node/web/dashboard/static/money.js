// The Money page: local accounts, escrows and payments.

import { facts, h, nothing, show, table } from "./dom.js";
import { account, amount, ETHER, named, when } from "./format.js";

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
  const title = h("h3", {}, h("a", { class: "title", href: `#job/${each.number}` }, each.title ?? named(each)));
  return h("section", { class: "panel" }, title, h("div", { class: "quiet" }, named(each), " · ", amount(each.deposited_wei)), escrowBar(each));
}

export function escrowBar(each) {
  const parts = [["paid", each.paid_wei], ["reserved for rewards", each.reserved_wei], ["unallocated", each.left_wei], ["refunded", each.refunded_wei], ["validator fee", each.fee_wei]];
  const part = (place) => `part-${place + 1}`;
  const bar = h("div", { class: "bar", "aria-hidden": "true" }, parts.map((_, place) => h("span", { class: part(place) })));
  // Set widths from script, because the Content Security Policy forbids inline styles.
  parts.forEach(([, wei], place) => { bar.children[place].style.width = `${(Number(wei) / (Number(each.deposited_wei) || 1)) * 100}%`; });
  return [bar, facts(...parts.map(([name, wei], place) => [[h("i", { class: part(place) }), name], amount(wei)]))];
}
