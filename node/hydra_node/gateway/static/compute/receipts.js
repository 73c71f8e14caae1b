// The gateway's signed statements of a key's certified pay in total: "hydra-receipt:CHAIN:ESCROW:SIGNER:WEI".

import { saveFile } from "../dom.js";
import { verifyMessage } from "../vendor/viem.js";
import { t } from "../words.js";

const RECEIPTS = "hydra-receipts";
const FORMAT = /^hydra-receipt:(?<network>\d+:\w+):(?<owner>\w+):(?<wei>\d+)$/;

const stored = () => JSON.parse(localStorage.getItem(RECEIPTS) ?? "{}");

/** Keep an account's receipt if it is the highest, so that the gateway cannot take one back. Rejects a false one. */
export async function keepReceipt({ gateway, receipt }, signer) {
  if (!receipt) return;
  const { text, signature } = receipt;
  const { network, owner, wei } = FORMAT.exec(text)?.groups ?? {};
  const key = `${gateway}:${network}:${owner}`;
  if (stored()[key]?.text === text) return;
  const isValid = owner === signer && (await verifyMessage({ address: gateway, message: text, signature }));
  if (!isValid) throw new Error(t("The gateway sent an invalid receipt."));

  const all = stored();
  if (all[key] && BigInt(all[key].wei) >= BigInt(wei)) return;
  all[key] = { gateway, wei, text, signature };
  localStorage.setItem(RECEIPTS, JSON.stringify(all));
}

export function hasReceipts() {
  return Object.keys(stored()).length > 0;
}

export function saveReceipts() {
  saveFile("hydra-receipts.json", JSON.stringify(Object.values(stored()), null, 2));
}
