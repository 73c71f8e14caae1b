// Asks on which terms the visitor may submit to a campaign, and handles invitation links: URL#invite=CAMPAIGN-SECRET.
// The secret is a private key that never leaves the browser. Only a submission uses the invitation up, so a messenger's
// link preview cannot.

import { at, showText } from "../dom.js";
import { getJson } from "../request.js";
import { isHosted } from "../site.js";
import { privateKeyToAccount } from "../vendor/viem.js";
import { contributorAddress } from "../wallet.js";
import { t, translateMessage } from "../words.js";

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
    at("data-status").textContent = t("This invitation link is incomplete. Ask for it again.");
    return undefined;
  }
  localStorage.setItem(storageKey(campaign), `0x${secret}`);
  return Number(campaign);
}

/** Return the key from the visitor's invitation link to a campaign, as a viem account, or null if there is none. */
export function linkKey(campaign) {
  const secret = localStorage.getItem(storageKey(campaign));
  return secret ? privateKeyToAccount(secret) : null;
}

/** Delete the stored key of the visitor's invitation link to a campaign. */
export function forgetLink(campaign) {
  localStorage.removeItem(storageKey(campaign));
}

/** Return the query string that tells the gateway who is asking about a campaign. A host knows that already. */
export function visitorQuery(campaign) {
  if (isHosted) return "";
  return new URLSearchParams({ account: contributorAddress(), link_key: linkKey(campaign)?.address ?? "" });
}

/** Ask how many items the visitor may submit to a campaign, and on which terms. A `refusal` means none. */
export function fetchAdmission(campaign) {
  return getJson(`/data/campaigns/${campaign}/admission?${visitorQuery(campaign)}`);
}

/** Show the terms that `fetchAdmission` has returned for a campaign. */
export function showAdmission(campaign, admission) {
  showText("admission", describe(admission));
  at("admission").classList.toggle("good", Boolean(admission.invited));
  at("admission").classList.toggle("bad", Boolean(admission.refusal));
  at("forget-link").hidden = !(admission.refusal && linkKey(campaign));
}

/** Throw if the commitment `lot`, which the visitor is about to sign, guarantees less pay than the terms `shown`. */
export function requireAsShown(shown, lot, itemCount) {
  const hasLostInvitation = shown.invited && BigInt(lot.invitation) === 0n;
  const hasLostCover = lot.minUnchecked < Math.min(itemCount, shown.unchecked);
  if (hasLostInvitation || hasLostCover || lot.minGuaranteed !== itemCount) {
    throw new Error(t("The terms have just changed. Read them above, and submit again."));
  }
}

function describe({ refusal, invited, room, unchecked }) {
  if (isHosted) return room === 0 ? t("This campaign has no room for more from you. Thank you.") : "";
  if (room === 0) return t("You have given all that this campaign takes from you. Thank you.");
  if (refusal) return t("You cannot submit: {reason}.", { reason: translateMessage(refusal) });
  if (invited) return t("You are invited. This pay is guaranteed for up to {room} items.", { room });
  const guarantee = t("If you submit now, this pay is guaranteed for up to {room} items.", { room });
  if (unchecked === room) return guarantee;
  return `${guarantee} ${t("That falls to {unchecked} if the validators cannot check your items.", { unchecked })}`;
}
