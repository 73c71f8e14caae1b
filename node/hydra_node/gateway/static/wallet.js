// The account of a public gateway's visitor: a key that this page makes, and keeps in the browser's storage.

import { generatePrivateKey, privateKeyToAccount } from "./vendor/viem.js";
import { t } from "./words.js";

const KEY = "hydra-key";
const COMMIT_FIELDS =
  "uint256 jobId,address contributor,bytes32 commitment,uint32 itemCount,address invitation," +
  "uint32 minGuaranteed,uint32 minUnchecked,uint256 nonce,uint256 deadline";
const fields = (text) =>
  text
    .split(",")
    .map((field) => field.split(" "))
    .map(([type, name]) => ({ type, name }));

function storedKey() {
  if (!localStorage.getItem(KEY)) localStorage.setItem(KEY, generatePrivateKey());
  return localStorage.getItem(KEY);
}

/** Return the viem account of this page's key, which is created on first use. */
export const pageAccount = () => privateKeyToAccount(storedKey());

/** Return the text of a backup file, which `hydra-node wallet import` also reads. */
export const backup = () => JSON.stringify({ privateKey: storedKey(), address: pageAccount().address }, null, 2);

/** Replace the page's key with that of a backup, and send a "hydra-wallet" event to the window. */
export function restore(text) {
  let saved;
  try {
    saved = JSON.parse(text);
    privateKeyToAccount(saved.privateKey);
  } catch {
    throw new Error(t("This file is not a backup of a key."));
  }
  localStorage.setItem(KEY, saved.privateKey);
  dispatchEvent(new Event("hydra-wallet"));
}

/** Sign an EIP-712 message. It is built here, so the gateway supplies values but never chooses what is signed. */
function sign(account, chain, primaryType, types, message) {
  const domain = {
    name: "Hydra submissions",
    version: "1",
    chainId: chain.chain_id,
    verifyingContract: chain.registry,
  };
  return account.signTypedData({ domain, primaryType, types: { [primaryType]: fields(types) }, message });
}

/** Let the key of an invitation link, if there is one, give its invitation to the page's account. */
export async function signRedemption(chain, jobId, linkKey) {
  if (!linkKey) return "0x";
  const message = { jobId, contributor: pageAccount().address };
  return sign(linkKey, chain, "Redeem", "uint256 jobId,address contributor", message);
}

/** Authorize the gateway to commit a submission for the page's account. `lot` is the gateway's answer to the upload. */
export function signCommit(chain, jobId, lot) {
  const account = pageAccount();
  return sign(account, chain, "Commit", COMMIT_FIELDS, { ...lot, jobId, contributor: account.address });
}

/** Authorize the gateway to withdraw a submission. Throws if another key has made that submission. */
export function signRevocation(chain, { campaign: jobId, commitment, account }) {
  if (pageAccount().address !== account) throw new Error(t("First restore the key of {account}.", { account }));
  return sign(pageAccount(), chain, "Revoke", "uint256 jobId,bytes32 commitment", { jobId, commitment });
}
