// The accounts of a public gateway's visitor: a key that this page makes and keeps in the browser's storage, and a
// wallet that the visitor may connect. The window receives a "hydra-wallet" event whenever either changes.

import * as providers from "./providers.js";
import { generatePrivateKey, getAddress, isAddress, privateKeyToAccount } from "./vendor/viem.js";
import { t } from "./words.js";

const [KEY, CONNECTED, PAYOUT] = ["hydra-key", "hydra-connected", "hydra-payout"];
const FIELDS = {
  EIP712Domain: "string name,string version,uint256 chainId,address verifyingContract",
  Commit:
    "uint256 jobId,address contributor,bytes32 commitment,uint32 itemCount,address invitation," +
    "uint32 minGuaranteed,uint32 minUnchecked,uint256 nonce,uint256 deadline",
  Redeem: "uint256 jobId,address contributor",
  Revoke: "uint256 jobId,bytes32 commitment",
  Move: "address owner,address recipient,uint256 amount,address gateway,uint256 nonce,uint256 deadline",
  Permit: "address owner,address spender,uint256 value,uint256 nonce,uint256 deadline",
};

const changed = () => dispatchEvent(new Event("hydra-wallet"));

function storedKey() {
  if (!localStorage.getItem(KEY)) localStorage.setItem(KEY, generatePrivateKey());
  return localStorage.getItem(KEY);
}

/** Return the viem account of this page's key, which is created on first use. */
export const pageAccount = () => privateKeyToAccount(storedKey());

/** Return the text of a backup file, which `hydra-node wallet import` also reads. */
export const backup = () => JSON.stringify({ privateKey: storedKey(), address: pageAccount().address }, null, 2);

/** Replace the page's key with that of a backup. */
export function restore(text) {
  let saved;
  try {
    saved = JSON.parse(text);
    privateKeyToAccount(saved.privateKey);
  } catch {
    throw new Error(t("This file is not a backup of a key."));
  }
  localStorage.removeItem(PAYOUT); // it was chosen for the earlier key, which may be somebody else's
  localStorage.setItem(KEY, saved.privateKey);
  changed();
}

// The connection is stored with its address, and lasts until the visitor ends it. A wallet that is locked or slow to
// load would otherwise send the next pay to the page's key, without anybody noticing.
const connection = () => JSON.parse(localStorage.getItem(CONNECTED));

/** Return the address of the connected wallet, or "". */
export const connectedAddress = () => connection()?.address ?? "";

/** Return the address that signs new submissions. The contracts pay only that address for them. */
export const contributorAddress = () => connectedAddress() || pageAccount().address;

/** Return the addresses for which this browser can sign. */
export const ownAddresses = () => [...new Set([contributorAddress(), pageAccount().address])];

/** Return the payout address that the visitor has saved, or "". */
export const savedPayout = () => localStorage.getItem(PAYOUT) ?? "";

/** Return the address that gets the pay for computing, or "" if that is the page's key. */
export const payoutAddress = () => savedPayout() || connectedAddress();

/** Return an address that the visitor has typed or pasted, with the capitals of its checksum. Throws if it is none. */
export function parseAddress(typed) {
  const digits = typed.replace(/[\s\p{Cf}]/gu, "").replace(/^0x/i, "");
  const address = `0x${digits === digits.toUpperCase() ? digits.toLowerCase() : digits}`;
  if (!isAddress(address) || BigInt(address) === 0n) {
    throw new Error(t("This is not a valid address. Check it for typing errors."));
  }
  return getAddress(address);
}

/** Save a payout address, or clear it with "". */
export function savePayout(address) {
  localStorage.setItem(PAYOUT, address);
  changed();
}

/** Look for the browser's wallets, and follow the connected one when the visitor selects another account in it. */
export function followWallets() {
  const followed = new Set();
  providers.discover(() => {
    for (const { id, provider } of providers.available().filter((each) => !followed.has(each.id))) {
      followed.add(id);
      provider.on?.("accountsChanged", ([address]) => address && connection()?.id === id && remember(id, address));
    }
    changed();
  });
}

function remember(id, address) {
  localStorage.setItem(CONNECTED, JSON.stringify({ id, address: getAddress(address) }));
  changed();
}

/** @param {providers.BrowserWallet} wallet */
export async function connect(wallet) {
  const [address] = await providers.requestAddresses(wallet);
  if (!address) throw new Error(t("This wallet has no account."));
  remember(wallet.id, address);
}

/** Go back to the page's key. */
export function disconnect() {
  localStorage.removeItem(CONNECTED);
  changed();
}

/** Return the connected wallet once it is unlocked and on the gateway's `chain`. Throws if it cannot sign now. */
export async function readyWallet(chain) {
  const { id, address } = connection();
  const wallet = providers.available().find((each) => each.id === id);
  if (!(wallet && (await providers.requestAddresses(wallet)).includes(address))) {
    throw new Error(t("Open the wallet with the account {address}, or disconnect it on this page.", { address }));
  }
  await providers.selectChain(wallet, chain);
  return wallet;
}

/** Return a full EIP-712 message. It is built here, so the gateway supplies values but never chooses what is signed. */
function typedData(domain, primaryType, message) {
  const fields = (text) =>
    text
      .split(",")
      .map((field) => field.split(" "))
      .map(([type, name]) => ({ name, type }));
  const types = { EIP712Domain: fields(FIELDS.EIP712Domain), [primaryType]: fields(FIELDS[primaryType]) };
  return { domain, types, primaryType, message };
}

const domainOf = (name, chain, verifyingContract) => ({
  name,
  version: "1",
  chainId: chain.chain_id,
  verifyingContract,
});
const forRegistry = (chain, type, message) =>
  typedData(domainOf("Hydra submissions", chain, chain.registry), type, message);

/** Sign with the page's key or the connected wallet, whichever has the address `account`. */
async function sign(chain, account, message) {
  if (account === pageAccount().address) return pageAccount().signTypedData(message);
  if (account === connectedAddress()) return providers.signTypedData(await readyWallet(chain), account, message);
  throw new Error(t("First connect the wallet or restore the key of {account}.", { account }));
}

/** Let the key of an invitation link, if there is one, give its invitation to the address `contributor`. */
export async function signRedemption(chain, jobId, contributor, linkKey) {
  return linkKey ? linkKey.signTypedData(forRegistry(chain, "Redeem", { jobId, contributor })) : "0x";
}

/** Authorize the gateway to commit a submission for `contributor`. `lot` is the gateway's answer to the upload. */
export function signCommit(chain, jobId, contributor, lot) {
  return sign(chain, contributor, forRegistry(chain, "Commit", { ...lot, jobId, contributor }));
}

/** Authorize the gateway to withdraw a submission. Throws if this browser cannot sign for its account. */
export function signRevocation(chain, { campaign: jobId, commitment, account }) {
  return sign(chain, account, forRegistry(chain, "Revoke", { jobId, commitment }));
}

/** Return the two signatures with which a `key` lets the gateway move its tokens to `recipient`, as `quote` offers. */
export async function signMove(chain, key, recipient, quote) {
  const { amount, gateway, nonce, deadline, forwarder } = quote;
  const move = { owner: key.address, recipient, amount, gateway, nonce, deadline };
  const permit = { owner: key.address, spender: forwarder, value: amount, nonce: quote.permit_nonce, deadline };
  return {
    signature: await key.signTypedData(typedData(domainOf("Hydra forwarder", chain, forwarder), "Move", move)),
    permit: await key.signTypedData(typedData(quote.permit_domain, "Permit", permit)),
  };
}
