// This device's account at the gateway: what it has earned, where that money is, and how to leave with it.

import { tokens } from "../amounts.js";
import { at, showFacts, showText } from "../dom.js";
import { getJson, postJson } from "../request.js";
import { t } from "../words.js";
import { sampleCount } from "./format.js";
import { hasInvitation } from "./invitation.js";
import { hasReceipts } from "./receipts.js";

const HELD_BACK = t(
  "Your first pay is held back as a bond, which a false result would forfeit, " +
    "and you can leave with it once its jobs have ended.",
);

/** Return the account of a lowercase address. */
export function fetchAccount(address) {
  return getJson(`/compute/accounts/${address}`);
}

/** Ask for all held-back pay to be sent to `payout`, and return the account. */
export async function withdraw(signer, payout) {
  const address = signer.address.toLowerCase();
  // The signature covers the number of earlier withdrawals, so that nobody can replay it.
  const { gateway, withdrawals } = await fetchAccount(address);
  const signature = await signer.signMessage({ message: `hydra-leave:${gateway}:${withdrawals}:${payout}` });
  return postJson("/compute/withdrawals", { signer: address, payout, signature });
}

export function showAccount(account) {
  const pending = BigInt(account.pending_wei);
  const locked = BigInt(account.locked_wei);
  const bond = BigInt(account.bond_wei);
  const sending = BigInt(account.sending_wei);
  const paid = BigInt(account.paid_wei);
  const held = pending + locked + bond;
  const amount = (wei) => wei > 0n && tokens(wei, account.currency);
  showFacts("compute-money", {
    [t("Accepted work")]: account.samples > 0 && sampleCount(account.samples),
    [t("Earned")]: amount(held + sending + paid),
    [t("Awaiting validators")]: amount(pending),
    [t("Held until jobs end")]: amount(locked),
    [t("Held as a bond")]: amount(bond),
    [t("Being sent")]: amount(sending),
    [t("Paid")]: amount(paid),
  });
  showText("compute-standing", standing(account, held));

  const least = BigInt(account.min_payout_wei);
  const unpaid = held + sending;
  const isTooSmall = unpaid > 0n && unpaid < least;
  showText(
    "compute-minimum",
    isTooSmall ? t("The gateway sends no less than {amount}.", { amount: amount(least) }) : "",
  );
  at("compute-leave").hidden = held === 0n; // leaving once more changes where the rest goes
  at("compute-save").hidden = !hasReceipts();
}

function standing({ banned, leaving, invited }, held) {
  if (banned) return t("This device returned a false result, so its held-back pay is forfeited.");
  if (leaving && held > 0n)
    return t("You are leaving: the rest is sent as each job ends, even if you close this page.");
  if (invited) return t("This device is invited, so it normally needs no bond and is paid as each job ends.");
  if (hasInvitation()) return t("With an invitation, you normally need no bond and are paid as each job ends.");
  if (leaving) return t("You have left, and nothing is held back. If you start again, you earn a new bond first.");
  return HELD_BACK;
}
