// This device's account at the gateway: what it has earned, and where that money is.

import { tokens } from "../amounts.js";
import { showFacts, showText } from "../dom.js";
import { getJson } from "../request.js";
import { t } from "../words.js";
import { sampleCount } from "./format.js";

/** Return the account of a lowercase address. */
export function fetchAccount(address) {
  return getJson(`/compute/accounts/${address}`);
}

export function showAccount(account) {
  const pending = BigInt(account.pending_wei);
  const certified = BigInt(account.certified_wei);
  const saved = BigInt(account.saved_wei);
  const sending = BigInt(account.sending_wei);
  const paid = BigInt(account.paid_wei);
  const unpaid = pending + certified + saved + sending;
  const amount = (wei) => wei > 0n && tokens(wei, account.currency);
  showFacts("compute-money", {
    [t("Accepted work")]: account.samples > 0 && sampleCount(account.samples),
    [t("Earned")]: amount(unpaid + paid),
    [t("Awaiting validators")]: amount(pending),
    [t("Due when the job ends")]: amount(certified),
    [t("Saved up")]: amount(saved),
    [t("Being sent")]: amount(sending),
    [t("Paid")]: amount(paid),
  });

  const least = BigInt(account.min_payout_wei);
  const isTooSmall = unpaid > 0n && unpaid < least;
  showText(
    "compute-minimum",
    isTooSmall ? t("The gateway sends no less than {amount}.", { amount: amount(least) }) : "",
  );
}
