// Single-page app: the URL fragment selects a view, and server-sent events update them.

import { at } from "./dom.js";
import { setCurrency, tick } from "./format.js";
import { clear, examples, job } from "./job.js";
import { money } from "./money.js";
import { overview } from "./overview.js";

const views = [...document.querySelectorAll(".page")];
const status = at("status");
let events;
let viewed = { job: "", submission: "" };

const draw = {
  chain: ({ id, now, currency }) => {
    setCurrency(currency);
    tick(now);
    status.className = "live";
    status.textContent = `Live from chain ${id}`;
  },
  trouble: ({ text }) => showError(text),
  overview,
  money,
  job,
  examples,
};

function showError(text) {
  status.className = "trouble";
  status.textContent = text;
}

function listen() {
  events?.close();
  events = new EventSource(`/events?${new URLSearchParams(viewed)}`);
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

addEventListener("hashchange", navigate);
listen();
navigate();
