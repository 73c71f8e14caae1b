// Withdrawing a submission. It takes only the key that signed it, or the person's link, so it works long after the
// gateway's record is gone.

import { askVisitor, h } from "../dom.js";
import { currentAccount } from "../person.js";
import { getJson, post } from "../request.js";
import { isHosted } from "../site.js";
import { pageAccount, signRevocation } from "../wallet.js";
import { t } from "../words.js";
import * as records from "./records.js";

const recovered = new Set();

/** The commitments that the gateway has listed as being on the chain. */
export const committed = new Set();

/** List what the visitor's account has submitted elsewhere, as on another phone. It asks once, unless `isDue`. */
export async function recoverSubmissions(isDue) {
  const account = currentAccount || pageAccount().address;
  if (recovered.has(account) && !isDue) return;
  const listed = await getJson(`/data/accounts/${account}`);
  for (const { campaign, commitment, withdrawn, item_count: count, time } of listed) {
    const record = { campaign, commitment, account, count, time, items: [], status: { stage: "archived" } };
    if (!committed.has(commitment)) await records.add(record);
    if (withdrawn) await records.change(record, { isWithdrawn: true });
    committed.add(commitment);
  }
  recovered.add(account);
}

/** Withdraw a submission, if the visitor confirms that. */
export async function withdraw(chain, record) {
  const { campaign, account, commitment } = record;
  const proof = isHosted ? {} : { account, signature: await signRevocation(chain, record) };
  const effects = [
    t("It is left out of all later training. Models and copies that already exist cannot be recalled."),
    isHosted
      ? t("You cannot undo this.")
      : t("If the campaign is still open, you are not paid for it. You cannot undo this."),
  ].map((text) => h("p", {}, text));
  if (!(await askVisitor(t("Withdraw this submission?"), effects, { yes: t("Yes, withdraw it") }))) return;
  await post("/data/withdrawals", { campaign, commitment, ...proof });
  await records.change(record, { isWithdrawn: true });
  await records.releaseItems(record);
}
