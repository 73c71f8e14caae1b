// Single-page app: the URL fragment selects a view, and server-sent events update them.

import { at, h } from "./dom.js";
import { tick } from "./format.js";
import { clear, examples, job } from "./job.js";
import * as pages from "./pages.js";
import { act, open } from "./signing.js";
import { connect, explain, reconnect, wallet, wallets } from "./wallet.js";

const views = [...document.querySelectorAll(".page")];
const status = at("status");
const NO_WALLET = "This browser has no Ethereum wallet. Install one as an extension, or use hydra-node claim and hydra-node job cancel.";
let events;
let viewed = { job: "", submission: "" };

const draw = {
  chain: ({ id, now }) => {
    tick(now);
    status.className = "";
    status.textContent = `Live from chain ${id}.`;
  },
  trouble: ({ text }) => showError(text),
  overview: pages.overview,
  training: pages.training,
  data: pages.data,
  money: (page) => pages.money(page, (number, account) => act(number, "claim", account)),
  job,
  examples,
};

function showError(text) {
  status.className = "trouble";
  status.textContent = text;
}

function listen() {
  events?.close();
  events = new EventSource(`/events?${new URLSearchParams({ account: wallet.account, ...viewed })}`);
  for (const name of Object.keys(draw)) {
    events.addEventListener(name, ({ data }) => draw[name](JSON.parse(data)));
  }
  events.onerror = () => {
    const closed = events.readyState === EventSource.CLOSED;
    showError(closed ? "The dashboard was restarted. Open the new URL that it printed." : "Connection lost. Reconnecting …");
  };
}

function navigate() {
  const [wanted, number = "", submission = ""] = (location.hash.slice(1) || "overview").split("/");
  const view = views.find((each) => each.id === wanted);
  if (!view) return;
  for (const each of views) each.hidden = each !== view;
  for (const link of document.querySelectorAll("nav a")) {
    if (link.hash === `#${wanted}`) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  document.title = `${number ? `Job ${number}` : view.querySelector("h1").textContent} · Hydra`;
  const before = viewed;
  viewed = { job: number, submission };
  if (number !== before.job) clear();
  if (number !== before.job || submission !== before.submission) listen();
  if (!submission) scrollTo(0, 0);
}

function changed() {
  const { account } = wallet;
  at("wallet").textContent = account ? `${account.slice(0, 6)}…${account.slice(-4)}` : "Connect wallet";
  at("wallet").classList.toggle("connected", Boolean(account));
  listen();
}

async function selectWallet(chosen) {
  try {
    await connect(chosen, changed);
    at("dialog").close();
  } catch (error) {
    at("dialog-status").textContent = explain(error);
  }
}

at("wallet").addEventListener("click", () => {
  const known = wallets();
  if (known.length === 1) selectWallet(known[0]);
  else if (known.length) open("Choose a wallet", known.map(choice), "");
  else open("No wallet found", h("p", {}, NO_WALLET), "");
});

const choice = (each) => h("p", {}, h("button", { type: "button", click: () => selectWallet(each) }, each.name));

addEventListener("hashchange", navigate);
listen();
navigate();
reconnect(changed);
