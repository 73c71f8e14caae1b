// Why an item was left out, in the visitor's words.

import { t } from "../words.js";

/** The faults that listeners and the sponsor can find. */
export const FAULTS = {
  wrong_words: t("The words differ from the text"),
  cut_off: t("It is cut off"),
  hard_to_hear: t("It is too quiet or noisy"),
  other: t("Something else is wrong"),
};

const REJECTIONS = {
  "out-of-distribution": t("unlike what the campaign wants"),
  "label-mismatch": t("the label seems wrong"),
  "exact-duplicate": t("a copy of another item"),
  "near-duplicate": t("too similar to another item"),
  incoherent: t("too blurred, noisy or jumbled"),
  malformed: t("not in the campaign's format"),
  "reply-mismatch": t("the answer does not fit the question"),
  "unknown-prompt": t("the campaign did not ask for this"),
  "already-answered": t("you have already answered this"),
  "over-budget": t("beyond the campaign's budget"),
  "poor-submission": t("too many other items were rejected"),
  "too-few-items": t("too few items were accepted"),
  "not-invited": t("only invited people can judge"),
  "like-guessing": t("your choices agree with those of others no better than guesses"),
  withheld: t("it seems to hold personal data"),
};

/** Return the words for the name of a fault, or of a validator's reason. */
export const describeReason = (name) => FAULTS[name] ?? REJECTIONS[name] ?? t("no reason given");
