// Single-page app: the URL fragment selects a page. Its data is fetched every second, except in a review.

import { at } from "./dom.js";
import { setCurrency, tick } from "./format.js";
import { clear, job } from "./job.js";
import { machine } from "./machine.js";
import { overview } from "./overview.js";
import { ReviewPage, takeKey } from "./review.js";

const POLL_MS = 1000;
let following = new AbortController();

function showStatus(kind, text) {
  const status = at("status");
  status.className = kind;
  if (status.textContent !== text) status.textContent = text; // a screen reader announces every change
}

/** Return the server's data, or null after showing why there is none. */
async function request(path, signal) {
  try {
    const response = await fetch(path, { signal });
    if (response.ok) return await response.json();
    showStatus("trouble", await response.text());
  } catch {
    if (!signal.aborted) showStatus("trouble", "Connection lost. Reconnecting …");
  }
  return null;
}

async function follow(path, draw, signal) {
  let drawn;
  while (!signal.aborted) {
    const data = await request(path, signal);
    if (data && !signal.aborted) {
      setCurrency(data.chain.currency);
      tick(data.chain.now);
      showStatus("live", `Live from chain ${data.chain.id}`);
      const key = JSON.stringify(data.page);
      if (key !== drawn) draw(data.page);
      drawn = key;
    }
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
}

/** Return the page that the URL selects: its section, its title, and how to show it until a signal is aborted. */
function selectedPage() {
  const live = (path, draw) => (signal) => follow(path, draw, signal);
  const [, campaign, query] = /^#review\/(\d+)\??(.*)/.exec(location.hash) ?? [];
  if (campaign) return { id: "review", title: "Review", open: (signal) => review(campaign, query, signal) };
  const number = /^#job\/(\d+)/.exec(location.hash)?.[1];
  if (number) return { id: "job", title: `Job ${number}`, open: live(`/jobs/${number}`, job) };
  if (location.hash === "#machine") return { id: "machine", title: "This machine", open: live("/machine", machine) };
  return { id: "overview", title: "Overview", open: live("/jobs", overview) };
}

function review(campaign, query, signal) {
  showStatus("live", "Decisions are saved on this machine");
  new ReviewPage(campaign, query, signal).open();
}

function navigate() {
  takeKey();
  const { id, title, open } = selectedPage();
  for (const section of document.querySelectorAll(".page")) section.toggleAttribute("hidden", section.id !== id);
  for (const link of document.querySelectorAll("nav a"))
    link.ariaCurrent = link.getAttribute("href") === `#${id}` ? "page" : null;
  document.title = `${title} · Hydra`;
  clear();
  scrollTo(0, 0);
  following.abort();
  following = new AbortController();
  open(following.signal);
}

addEventListener("hashchange", () => {
  if (location.hash !== "#content") navigate(); // that is the target of the skip link
});
navigate();
