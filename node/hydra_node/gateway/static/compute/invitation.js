// Invitation links, URL#invitation=SECRET. One serves a single key, so it is redeemed only on the visitor's tap:
// a messenger's link preview may run this page too.

import { postJson } from "../request.js";

const SECRET = "hydra-invitation";
const TOO_MANY_REQUESTS = 429;

/** Move a secret from the address bar, from where it could be shared by accident, into storage. */
export function rememberInvitation() {
  const secret = new URLSearchParams(location.hash.slice(1)).get("invitation");
  if (!secret) return;
  localStorage.setItem(SECRET, secret);
  history.replaceState(null, "", location.pathname + location.search);
}

/** Return whether this browser has stored an invitation to compute that it has not redeemed yet. */
export function hasInvitation() {
  return localStorage.getItem(SECRET) !== null;
}

/** Bind the invitation to a lowercase address, and return its account. It is kept if another try may succeed. */
export async function redeemInvitation(signer) {
  try {
    const account = await postJson("/compute/invitations", { secret: localStorage.getItem(SECRET), signer });
    localStorage.removeItem(SECRET);
    return account;
  } catch (cause) {
    const isRefused = cause.status < 500 && cause.status !== TOO_MANY_REQUESTS;
    if (isRefused) localStorage.removeItem(SECRET);
    throw cause;
  }
}
