// Browser wallet discovery through EIP-6963, falling back to the injected EIP-1193 provider.

const found = new Map();
const STORAGE_KEY = "hydra-wallet";
const RECEIPT_TIMEOUT_MS = 180_000;
const POLL_MS = 700;
const UNKNOWN_CHAIN = 4902;

/** The connected wallet: its EIP-1193 provider and signing account. */
export const wallet = { provider: null, account: "" };

addEventListener("eip6963:announceProvider", ({ detail: { info, provider } }) => {
  found.set(info.uuid, { name: info.name, id: info.rdns, provider });
});
dispatchEvent(new Event("eip6963:requestProvider"));

/** Return the available wallets. */
export function wallets() {
  if (found.size) return [...found.values()];
  return window.ethereum ? [{ name: "Browser wallet", id: "injected", provider: window.ethereum }] : [];
}

/** Request a wallet's account. `changed` is called on connection and whenever the account changes. */
export async function connect(chosen, changed, method = "eth_requestAccounts") {
  const [account = ""] = await chosen.provider.request({ method });
  if (!account) return;
  Object.assign(wallet, { provider: chosen.provider, account });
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
  if (last) await connect(last, changed, "eth_accounts");
}

async function switchChain(chainId) {
  const { provider } = wallet;
  const wanted = `0x${chainId.toString(16)}`;
  if (Number(await provider.request({ method: "eth_chainId" })) !== chainId) {
    await provider.request({ method: "wallet_switchEthereumChain", params: [{ chainId: wanted }] }).catch((error) => {
      if (error.code !== UNKNOWN_CHAIN) throw error;
      throw new Error(`Chain ${chainId} is not configured in your wallet. Add it there; the default devnet RPC URL is http://127.0.0.1:8545.`);
    });
  }
}

/** Prompt the wallet to sign and send a transaction, and return its hash. */
export async function send(transaction, chainId) {
  await switchChain(chainId);
  return wallet.provider.request({ method: "eth_sendTransaction", params: [transaction] });
}

/** Prompt the wallet to sign an EIP-712 message, and return the signature's bytes. */
export async function signTypedData(typed) {
  await switchChain(typed.domain.chainId);
  const signature = await wallet.provider.request({ method: "eth_signTypedData_v4", params: [wallet.account, JSON.stringify(typed)] });
  return Uint8Array.from(signature.slice(2).match(/../g), (pair) => parseInt(pair, 16));
}

/** Wait for a transaction receipt. Throws on revert or timeout. */
export async function waitForReceipt(hash) {
  const deadline = Date.now() + RECEIPT_TIMEOUT_MS;
  while (Date.now() < deadline) {
    const receipt = await wallet.provider.request({ method: "eth_getTransactionReceipt", params: [hash] });
    if (receipt) {
      if (Number(receipt.status) !== 1) throw new Error("The transaction reverted. Only the gas fee was spent.");
      return;
    }
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
  throw new Error("The transaction is still pending. Check its status in your wallet.");
}
