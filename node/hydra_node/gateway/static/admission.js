// Whether the visitor may submit, and invitation links: URL#invite=CAMPAIGN-SECRET.
// The secret is a private key that never leaves the browser. Only a submission uses the invitation up, so a
// messenger's link preview cannot.

import { at, showText } from "./dom.js";
import { getJson } from "./request.js";
import { privateKeyToAccount } from "./vendor/viem.js";
import { contributor } from "./wallet.js";

const LINK = /^#invite=([1-9]\d{0,14})-([0-9a-f]{64})$/;
const storageKey = (campaign) => `hydra-invite-${campaign}`;

/** Move a link's secret from the address bar into storage, and return the number of its campaign, if any. */
export function rememberLink() {
  if (!location.hash.startsWith("#invite=")) return undefined;
  const [, campaign, secret] = LINK.exec(location.hash) ?? [];
  history.replaceState(null, "", location.pathname + location.search);
  try {
    privateKeyToAccount(`0x${secret}`);
  } catch {
    at("data-status").textContent = "This invitation link is incomplete. Ask for it again.";
    return undefined;
  }
  localStorage.setItem(storageKey(campaign), `0x${secret}`);
  return Number(campaign);
}

/** Return the viem account of the link to a campaign, or null. */
export function linkKey(campaign) {
  const secret = localStorage.getItem(storageKey(campaign));
  return secret ? privateKeyToAccount(secret) : null;
}

export function forgetLink(campaign) {
  localStorage.removeItem(storageKey(campaign));
}

/** Ask on which conditions the visitor may submit. The answer has a `refusal` if it may not. */
export function fetchAdmission(chain, campaign) {
  const query = { account: contributor(chain).address, link_key: linkKey(campaign)?.address ?? "" };
  return getJson(`/data/campaigns/${campaign}/admission?${new URLSearchParams(query)}`);
}

export function showAdmission(campaign, admission) {
  showText("admission", describe(admission));
  at("admission").classList.toggle("good", Boolean(admission.invited));
  at("admission").classList.toggle("bad", Boolean(admission.refusal));
  at("forget-link").hidden = !(admission.refusal && linkKey(campaign));
}

/** Throw if the `lot` that is to be signed has worse conditions than the visitor was `shown`. */
export function requireAsShown(shown, lot) {
  const isStranger = BigInt(lot.invitation) === 0n;
  if ((isStranger && shown.invited) || lot.minGuaranteed !== lot.itemCount) {
    throw new Error("The sponsor has just changed its invitations. Read the terms above, and submit again.");
  }
}

function describe({ refusal, invited, room }) {
  if (refusal) return `You cannot submit: ${refusal}.`;
  return invited ? `You are invited for up to ${room} items.` : "Only invited contributors earn bonuses.";
}
