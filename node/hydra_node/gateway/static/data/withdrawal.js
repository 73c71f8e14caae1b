// Withdrawing a submission. It takes only the key that signed it, so it works long after the gateway's record is gone.

import { askVisitor, h } from "../dom.js";
import { getJson, post } from "../request.js";
import { contributorAddress, signerOf } from "../wallet.js";
import { t } from "../words.js";
import * as records from "./records.js";

const recovered = new Set();

/** List what the visitor's account has submitted elsewhere, as after its key was restored on a new phone. */
export async function recoverSubmissions() {
  const account = contributorAddress();
  if (recovered.has(account)) return;
  for (const { campaign, commitment, withdrawn } of await getJson(`/data/accounts/${account}`)) {
    const record = { campaign, commitment, account, items: [], status: { stage: "archived" } };
    await records.add(record);
    if (withdrawn) await records.change(record, { isWithdrawn: true });
  }
  recovered.add(account);
}

/** Withdraw a submission, if the visitor confirms that. */
export async function withdraw(chain, record) {
  const { campaign, account, commitment } = record;
  const signer = signerOf(chain, record);
  const effects = [
    t("It is left out of all later training. Models and copies that already exist cannot be recalled."),
    t("If the campaign is still open, you are not paid for it. You cannot undo this."),
  ].map((text) => h("p", {}, text));
  if (!(await askVisitor(t("Withdraw this submission?"), effects, { yes: t("Yes, withdraw it") }))) return;
  const signature = await signer.signRevocation(campaign, commitment);
  await post("/data/withdrawals", { campaign, account, commitment, signature });
  await records.change(record, { isWithdrawn: true });
  await records.releaseItems(record);
}
