// What a host's page shows until it knows who is there: join with a class's code, open one's own link, or go on.
// Loading a link changes nothing on the host, because messengers load links to preview them.

import { consentButton } from "./data/consent.js";
import * as unsent from "./data/unsent.js";
import { askVisitor, at, field, h, reporting } from "./dom.js";
import { knownPeople, lastPerson, rememberPerson, switchTo } from "./person.js";
import { getJson, postJson } from "./request.js";
import { bytesToHex } from "./vendor/blake3.js";
import { t } from "./words.js";

const CODE = "hydra-class"; // it is kept, so that the next person on this phone need not scan it again
const ATTEMPT = "hydra-join"; // a secret by which the host recognizes a repeated tap on Join, if its answer was lost
const JOIN_TIMEOUT_MS = 60_000; // a whole class joins at once
const CLASS_LINK = /^#class=([0-9a-f]{32})/;
const PERSON_LINK = /#person=([0-9a-f]{32})/;

async function offerSpokenConsent(code) {
  if (!code || !(await postJson("/consent", { code })).is_spoken) return;
  at("join-spoken").replaceChildren(consentButton({ code }, "join-status"));
}

/** Show the screen on which a visitor joins, opens a personal link, or goes on as a person whom this browser knows. */
export function mountWelcome() {
  const fragment = location.hash;
  history.replaceState(null, "", location.pathname);
  const [, code] = CLASS_LINK.exec(fragment) ?? [];
  if (code) localStorage.setItem(CODE, code);
  unsent.load().finally(showKnownPeople);
  at("welcome").hidden = false;
  at("join-form").hidden = !localStorage.getItem(CODE);
  at("no-code").hidden = !at("join-form").hidden;
  offerSpokenConsent(localStorage.getItem(CODE)).catch((error) => console.warn("The consent cannot be heard:", error));
  at("join-form").addEventListener("submit", reporting("join-status", join));
  at("link-form").addEventListener("submit", reporting("link-status", openLink));
  if (!fragment.startsWith("#person=")) return;
  // Through the form, where it can be tried again if the host does not answer.
  field("pasted-link").value = location.origin + location.pathname + fragment;
  at("open-link").click();
}

function showKnownPeople() {
  const buttons = knownPeople().map(({ name, account }) => {
    const count = unsent.ownedBy(account).length;
    const note = count > 0 && h("small", {}, t("Not sent yet: {count}", { count }));
    return h("button", { type: "button", click: () => switchTo(account) }, t("Go on as {name}", { name }), note);
  });
  at("known-people").replaceChildren(...buttons);
}

async function join() {
  field("join").disabled = true;
  try {
    const attempt = localStorage.getItem(ATTEMPT) ?? bytesToHex(crypto.getRandomValues(new Uint8Array(16)));
    localStorage.setItem(ATTEMPT, attempt);
    const answers = { name: field("join-name").value, consent: field("join-consent").checked, attempt };
    const person = await postJson("/people", { code: localStorage.getItem(CODE), ...answers }, JOIN_TIMEOUT_MS);
    rememberPerson(person);
    localStorage.removeItem(ATTEMPT);
    switchTo(person.account);
  } finally {
    field("join").disabled = false;
  }
}

/** Go on as the owner of the pasted link. Only its secret counts, since the host's address may have changed. */
async function openLink() {
  const [, secret] = PERSON_LINK.exec(field("pasted-link").value) ?? [];
  if (!secret) throw new Error(t("This is not a whole personal link. Copy it again, or ask the organizer for it."));
  const known = knownPeople().find((each) => each.secret === secret); // which needs no connection
  const { name, account, state } = known ?? (await getJson("/people/me", { secret }));
  // Anybody can send their own link to somebody else, and would then get that person's recordings as their own.
  const warning = h("p", {}, t("All that you give will count as given by {name}, who can also withdraw it.", { name }));
  const ask = () => askVisitor(t("Are you {name}?", { name }), warning, { yes: t("Yes, I am {name}", { name }) });
  if (account !== lastPerson()?.account && !(await ask())) return;
  rememberPerson({ secret, name, account, state, hasKeptLink: true });
  switchTo(account);
}
