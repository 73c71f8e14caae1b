// Browser wallets through viem, discovered by EIP-6963 with the injected EIP-1193 provider as a fallback.

import * as viem from "./vendor/viem.js";

const store = viem.createStore();
const STORAGE_KEY = "hydra-wallet";
const UNKNOWN_CHAIN = 4902;

/** The connected wallet: its viem client and signing account. */
export const wallet = { client: null, account: "" };

/** Return the available wallets. */
export function wallets() {
  const found = store.getProviders().map(({ info, provider }) => ({ name: info.name, id: info.rdns, provider }));
  return found.length || !window.ethereum ? found : [{ name: "Browser wallet", id: "injected", provider: window.ethereum }];
}

/** Request a wallet's account. `changed` is called on connection and whenever the account changes. */
export async function connect(chosen, changed, addresses = viem.requestAddresses) {
  const client = viem.createClient({ transport: viem.custom(chosen.provider, { retryCount: 0 }), pollingInterval: 1000 });
  const [account = ""] = await addresses(client);
  if (!account) return;
  Object.assign(wallet, { client, account });
  localStorage.setItem(STORAGE_KEY, chosen.id);
  chosen.provider.on?.("accountsChanged", ([next = ""]) => {
    wallet.account = next;
    changed();
  });
  changed();
}

/** Reconnect to the last used wallet without prompting. */
export async function reconnect(changed) {
  const last = wallets().find((each) => each.id === localStorage.getItem(STORAGE_KEY));
  if (last) await connect(last, changed, viem.getAddresses);
}

async function prepare(account, id) {
  if (!wallet.account || !viem.isAddressEqual(wallet.account, account)) throw new Error("A different account is selected in your wallet.");
  if ((await viem.getChainId(wallet.client)) === id) return;
  await viem.switchChain(wallet.client, { id }).catch((error) => {
    if (error.code !== UNKNOWN_CHAIN) throw error;
    throw new Error(`Chain ${id} is not configured in your wallet. Add it there; the default devnet RPC URL is http://127.0.0.1:8545.`);
  });
}

/** Prompt the wallet to sign and send a proposal's transaction, and return its hash. */
export async function send({ transaction: { from, to, data }, gas, chain_id: id }) {
  await prepare(from, id);
  return viem.sendTransaction(wallet.client, { account: from, to, data, gas: BigInt(gas), chain: { id } });
}

/** Wait for a transaction, even if the wallet speeds it up. Throws if it reverts, is canceled or times out. */
export async function waitForReceipt(hash) {
  let replaced = false;
  const receipt = await viem.waitForTransactionReceipt(wallet.client, { hash, onReplaced: ({ reason }) => (replaced = reason !== "repriced") });
  if (replaced) throw new Error("The transaction was replaced in your wallet.");
  if (receipt.status !== "success") throw new Error("The transaction reverted. Only the gas fee was spent.");
}

/** Describe a wallet's error in one sentence. */
export const explain = (error) => (error.walk?.((each) => each.code === 4001) ? "You declined; nothing was sent." : (error.shortMessage ?? error.message));
