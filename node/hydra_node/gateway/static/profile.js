// What a host's page shows about its person: their state, their own link, and ways to hand the phone over.

import * as records from "./data/records.js";
import * as unsent from "./data/unsent.js";
import * as withdrawals from "./data/withdrawals.js";
import { askVisitor, at, field, h, reporting, showText } from "./dom.js";
import { currentAccount as account, currentPerson, forgetPerson, rememberPerson, switchTo } from "./person.js";
import { getJson, isReachable } from "./request.js";
import { hasTyped } from "./typed.js";
import { t } from "./words.js";

const STATES = {
  unconfirmed: t("You can take part now. Once the organizer has confirmed you, you can also listen and train."),
  removed: t("The organizer has removed you. You can still withdraw what you gave."),
  replaced: t("Your link no longer works. Ask the organizer for your new one, and open it on this device."),
};

/** Show the current person's name, state and personal link, and connect the buttons that switch or forget them. */
export function mountProfile() {
  const { name, secret, state, hasKeptLink } = currentPerson();
  const url = `${location.origin}/#person=${secret}`;
  const on = (id, action) => at(id).addEventListener("click", reporting("link-kept", action));
  at("person").hidden = false;
  at("own-link").hidden = false;
  at("own-link").toggleAttribute("open", !hasKeptLink);
  at("own-link").addEventListener("toggle", () => at("own-link").hasAttribute("open") || markKept());
  at("person-name").textContent = name;
  at("share-link").hidden = !navigator.share;
  field("person-link").value = url;
  on("copy-link", copyLink);
  on("share-link", () => navigator.share({ url }).then(markKept));
  on("switch-person", handOver);
  on("forget-person", forget);
  showState(state);
}

const markKept = () => rememberPerson({ account, hasKeptLink: true });

/** Return whether the page would load again. Behind a host's own certificate, a browser keeps no copy of it. */
async function canLoadAgain() {
  return Boolean((await navigator.serviceWorker?.getRegistration())?.active) || isReachable();
}

/** Make way for another person, which loads the page again. Without a connection, that could end all recording. */
async function handOver() {
  const warning = h("p", {}, t("If you switch now, this page may not open until the connection is back."));
  const ask = () => askVisitor(t("There is no connection"), warning, { yes: t("Switch anyway") });
  if ((await canLoadAgain()) || (await ask())) switchTo("");
}

function copyLink() {
  field("person-link").select();
  // The newer clipboard needs HTTPS.
  if (!document.execCommand("copy")) return t("Copy the selected link by hand.");
  markKept();
  return t("Copied. Paste it into a note, or into a message to yourself.");
}

/** Ask the host whether the person is confirmed, removed or has a new link, and show that. Throws without an answer. */
export async function refreshProfile() {
  const { state } = await getJson("/people/me").catch((error) => {
    if (error.status !== 401) throw error;
    return { state: "replaced" };
  });
  if (currentPerson()) rememberPerson({ account, state }); // unless another tab has forgotten them
  showState(state);
}

function showState(state) {
  showText("person-state", STATES[state] ?? "");
  if (document.body.dataset.state === state) return;
  document.body.dataset.state = state;
  // Only what stops the person comes before the sentence to read.
  at(state === "unconfirmed" ? "own-link" : "person").after(at("person-state"));
}

async function forget() {
  const person = currentPerson();
  const { name } = person;
  await unsent.load();
  const items = unsent.ownedBy();
  const loss = t("This deletes {count} items that are not sent yet.", { count: items.length });
  const count = await withdrawals.countUnsent(account);
  const later = t("They are sent once this page is open and has a connection. Then your link is deleted here too.");
  const effects = [
    count > 0 && h("p", { class: "bad" }, t("Withdrawals not sent yet: {count}", { count })),
    count > 0 && h("p", {}, later),
    items.length > 0 && h("p", { class: "bad" }, loss),
    hasTyped() && h("p", { class: "bad" }, t("This deletes the texts that you have typed or dictated, and not sent.")),
    h("p", {}, t("What was sent stays with the organizer. To come back or to withdraw it, you need your link.")),
  ];
  if (!(await askVisitor(t("Forget {name} on this device?", { name }), effects, { yes: t("Yes, forget") }))) return;
  await unsent.remove(items);
  if (count > 0) await withdrawals.sendAfterLeaving(person, count);
  await records.forgetAccount(account, count > 0 ? [withdrawals.withdrawnKey(account)] : []);
  forgetPerson(account);
  switchTo("");
}
