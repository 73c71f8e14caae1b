// The visitor's accounts: a key made in this page, a payout address for computing, and the browser's wallets.

import { selectChain } from "./chain.js";
import * as viem from "./vendor/viem.js";
import { t } from "./words.js";

const [KEY, PAYOUT, CONNECTED] = ["hydra-key", "hydra-payout", "hydra-wallet"];
const COMMIT_FIELDS =
  "uint256 jobId,address contributor,bytes32 commitment,uint32 itemCount,address invitation," +
  "uint32 minGuaranteed,uint32 minUnchecked,uint256 nonce,uint256 deadline";
const store = viem.createStore();
const changed = () => dispatchEvent(new Event("hydra-wallet"));
const fields = (text) =>
  text
    .split(",")
    .map((field) => field.split(" "))
    .map(([type, name]) => ({ type, name }));
let wallet = null;

function storedKey() {
  if (!localStorage.getItem(KEY)) localStorage.setItem(KEY, viem.generatePrivateKey());
  return localStorage.getItem(KEY);
}

/** Return the viem account of this page's key, which is created on first use. */
export const pageAccount = () => viem.privateKeyToAccount(storedKey());

export const pageAddress = () => pageAccount().address;
export const connectedAddress = () => wallet?.address ?? "";
export const enteredAddress = () => localStorage.getItem(PAYOUT) ?? "";

/** Return the address that is paid for data. The contracts pay only the account that signs a submission. */
export const contributorAddress = () => connectedAddress() || pageAddress();

/** Return the address that is paid for computing. The window receives a "hydra-wallet" event when it changes. */
export function payoutAddress() {
  return connectedAddress() || enteredAddress() || pageAddress();
}

/** Set the payout address, or clear it with "". */
export function setPayout(address) {
  if (address && (!viem.isAddress(address) || BigInt(address) === 0n))
    throw new Error(t("This is not a valid address. Check it for typing errors."));
  localStorage.setItem(PAYOUT, address && viem.getAddress(address));
  changed();
}

/** Return the text of a backup file. */
export const backup = () =>
  JSON.stringify({ privateKey: storedKey(), address: pageAddress(), payout: enteredAddress() }, null, 2);

/** Replace the page's key and payout address with those of a backup. */
export function restore(text) {
  let saved;
  try {
    saved = JSON.parse(text);
    viem.privateKeyToAccount(saved.privateKey);
  } catch {
    throw new Error(t("This file is not a backup of a key."));
  }
  setPayout(saved.payout ?? "");
  localStorage.setItem(KEY, saved.privateKey);
  changed();
}

/** Return the wallets that announce themselves by EIP-6963, or else the one at `window.ethereum`, if any. */
export function wallets() {
  const announced = store.getProviders();
  if (announced.length > 0 || !("ethereum" in window && window.ethereum)) return announced;
  return [{ info: { name: t("your wallet"), rdns: "window.ethereum" }, provider: window.ethereum }];
}

/** Connect one of `wallets()`. */
export async function connect({ info, provider }, addresses = viem.requestAddresses) {
  const client = viem.createClient({ transport: viem.custom(provider, { retryCount: 0 }) });
  const select = ([address]) => {
    wallet = address ? { client, address: viem.getAddress(address) } : null;
    changed();
  };
  const found = await addresses(client);
  localStorage.setItem(CONNECTED, info.rdns);
  provider.on?.("accountsChanged", (next) => localStorage.getItem(CONNECTED) === info.rdns && select(next));
  select(found);
}

export function disconnect() {
  localStorage.removeItem(CONNECTED);
  wallet = null;
  changed();
}

/** Reconnect the last used wallet without a prompt, now or when it announces itself. */
export function reconnect() {
  const look = () => {
    const last = wallets().find(({ info }) => info.rdns === localStorage.getItem(CONNECTED));
    if (last && !wallet) connect(last, viem.getAddresses).catch(disconnect);
    changed();
  };
  store.subscribe(look);
  addEventListener("ethereum#initialized", look); // a wallet app may set `window.ethereum` after the page has loaded
  look();
}

/** Return the account that submits data. Messages are built here: the gateway supplies values, but never types. */
export function contributor(chain) {
  return createSigner(chain, wallet);
}

/** Return the `contributor` that has signed an earlier submission, even if the pay now goes elsewhere. */
export function signerOf(chain, { account }) {
  const signer = createSigner(chain, wallet?.address === account ? wallet : null);
  if (signer.address === account) return signer;
  throw new Error(t("First connect the wallet or restore the key of {account}.", { account }));
}

function createSigner(chain, connected) {
  const { chain_id: chainId, registry } = chain;
  const local = pageAccount();
  const address = connected?.address ?? local.address;
  const typed = (primaryType, types, message) => ({
    domain: { name: "Hydra submissions", version: "1", chainId, verifyingContract: registry },
    primaryType,
    types: { [primaryType]: fields(types) },
    message,
  });
  const sign = async (message) => {
    if (!connected) return local.signTypedData(message);
    await selectChain(connected.client, chainId);
    return viem.signTypedData(connected.client, { account: address, ...message });
  };
  return {
    address,
    /** Let the key of an invitation link, if there is one, give the invitation to this account. */
    async signRedemption(jobId, linkKey) {
      if (!linkKey) return "0x";
      const message = { jobId, contributor: address };
      return linkKey.signTypedData(typed("Redeem", "uint256 jobId,address contributor", message));
    },
    async signCommit(jobId, { commitment, itemCount, invitation, minGuaranteed, minUnchecked, nonce, deadline }) {
      const lot = { commitment, itemCount, invitation, minGuaranteed, minUnchecked };
      return sign(typed("Commit", COMMIT_FIELDS, { jobId, contributor: address, ...lot, nonce, deadline }));
    },
    async signRevocation(jobId, commitment) {
      return sign(typed("Revoke", "uint256 jobId,bytes32 commitment", { jobId, commitment }));
    },
  };
}
