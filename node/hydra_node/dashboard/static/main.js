// The dashboard's entry point. It is a single-page app, in which the URL's fragment selects a page. That page's data is
// fetched every second and drawn again, except in the review of a campaign.

import { DisconnectedError, request, takeKey } from "./api.js";
import { backup } from "./backup.js";
import { collect } from "./collect.js";
import { at, h, update } from "./dom.js";
import { capitalized, setChain, tick } from "./format.js";
import { clear, job } from "./job.js";
import { machine } from "./machine.js";
import { overview } from "./overview.js";
import { people } from "./people.js";
import { results } from "./results.js";
import { ReviewPage } from "./review.js";
import { train } from "./train.js";

const POLL_MS = 1000;
const GROUP_POLL_MS = 3000;
/** A pause lasts at least this many times as long as the request before it, since the same computer has work to do. */
const PAUSE_FACTOR = 4;
const MAX_PAUSE_MS = 10_000;
const PAGES = {
  overview: { title: "Overview", draw: overview },
  collect: { title: "Collect", draw: collect },
  people: { title: "People", draw: people },
  train: { title: "Train", draw: train },
  results: { title: "Results", draw: results },
  backup: { title: "Backup", draw: backup },
  machine: { title: "This computer", draw: machine, path: "/machine" },
};

let following = new AbortController();
/** The latest description of a hosted network. It outlasts a page, so that the next one need not wait for it. */
let group;
const troubles = new Map();

/** Show why a source of data has failed, or clear that if there is no `error`. */
function showTrouble(source, error) {
  troubles.set(source, error);
  const errors = [...troubles.values()].filter(Boolean);
  const isDisconnected = errors.some((each) => each instanceof DisconnectedError);
  at("disconnected").hidden = !isDisconnected;
  const messages = isDisconnected ? [] : [...new Set(errors.map((each) => each.message))];
  update("troubles", [messages, group?.problems], () => [
    messages.map((text) => h("p", { class: "panel bad" }, capitalized(text))),
    // A problem comes with a long remedy, and may not matter in one room. So only its start shows.
    group?.problems?.map((text, index) =>
      h(
        "details",
        { id: `problem-${index}`, class: "warning" },
        h("summary", {}, capitalized(text.split(/[,;] |\. /)[0])),
        capitalized(text),
      ),
    ),
  ]);
}

/** Pass the data at `path` to `use` again and again, and at once after each change, until `signal` is aborted. */
async function poll(source, path, interval, signal, use) {
  while (!signal.aborted) {
    const { promise: isDue, resolve: wake } = Promise.withResolvers();
    addEventListener("refresh", wake);
    const began = performance.now();
    try {
      const data = await request(path, { signal });
      if (!signal.aborted) use(data);
      showTrouble(source, null);
    } catch (error) {
      if (!signal.aborted) showTrouble(source, error);
    }
    const pause = Math.min(MAX_PAUSE_MS, Math.max(interval, PAUSE_FACTOR * (performance.now() - began)));
    setTimeout(wake, document.hidden ? MAX_PAUSE_MS : pause);
    await isDue;
    removeEventListener("refresh", wake);
  }
}

/** Keep a page up to date. `draw` gets the server's `page` and `tasks` and, on a hosted network, the `group`. */
function follow(id, path, draw, signal) {
  let latest;
  const useGroup = (data) => {
    group = data;
    document.body.classList.toggle("owner", group.is_owner);
    draw({ ...latest, group });
  };
  poll("page", path, POLL_MS, signal, (data) => {
    const groupPath = id === "people" ? "/group?members" : "/group";
    if (!latest && data.chain.is_hosted) poll("group", groupPath, GROUP_POLL_MS, signal, useGroup);
    latest = data;
    setChain(data.chain);
    document.body.classList.toggle("hosted", data.chain.is_hosted);
    at("status").textContent = data.chain.is_hosted ? "" : `Chain ${data.chain.id}`;
    draw({ ...latest, group });
    tick(data.chain.now);
  });
}

/** Return the page that the URL selects: its section, its title, and where its data is and how that is drawn. */
function selectedPage() {
  const [, name, number, query] = /^#(\w+)\/?(\d*)\??(.*)/.exec(location.hash) ?? [];
  if (name === "job" && number) return { id: name, title: `Job ${number}`, path: `/jobs/${number}`, draw: job };
  if (name === "review" && number) return { id: name, title: "Review", review: [number, query] };
  const id = Object.hasOwn(PAGES, name) ? name : "overview";
  return { id, path: "/jobs", ...PAGES[id] };
}

function navigate() {
  takeKey();
  const { id, title, path, draw, review } = selectedPage();
  for (const section of document.querySelectorAll(".page"))
    section.toggleAttribute("hidden", section.id !== `${id}-page`);
  for (const link of document.querySelectorAll("header nav a"))
    link.ariaCurrent = link.getAttribute("href") === `#${id}` ? "page" : null;
  document.title = `${title} · Hydra`;
  clear();
  scrollTo(0, 0);
  following.abort();
  following = new AbortController();
  if (review) new ReviewPage(review[0], review[1], following.signal).open();
  // A review does not renew itself, but the header and the warnings above it do.
  follow(id, path ?? "/machine", draw ?? (() => {}), following.signal);
}

addEventListener("hashchange", () => {
  if (location.hash !== "#content") navigate(); // that is the target of the skip link
});
document.addEventListener("visibilitychange", () => dispatchEvent(new Event("refresh")));
navigate();
