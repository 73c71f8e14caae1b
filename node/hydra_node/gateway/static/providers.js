// The wallets in the visitor's browser. They announce themselves by EIP-6963, and take requests by EIP-1193.

import { getAddress } from "./vendor/viem.js";
import { t } from "./words.js";

/** @typedef {{id: string, name: string, provider: any}} BrowserWallet */

const USER_REJECTED = 4001;
const UNANNOUNCED = "window.ethereum";

/** @type {Map<string, BrowserWallet>} */
const announced = new Map();

/** Look for wallets, and call `onChange` now and whenever another one appears. */
export function discover(onChange) {
  addEventListener("eip6963:announceProvider", (event) => {
    const { info, provider } = /** @type {CustomEvent} */ (event).detail;
    announced.set(info.rdns, { id: info.rdns, name: info.name, provider });
    onChange();
  });
  addEventListener("ethereum#initialized", onChange); // a wallet's app may set `window.ethereum` after the page has loaded
  dispatchEvent(new Event("eip6963:requestProvider"));
  onChange();
}

/** @returns {BrowserWallet[]} Those that have announced themselves, or else the one at `window.ethereum`, if any. */
export function available() {
  const provider = /** @type {any} */ (window).ethereum;
  if (announced.size > 0 || !provider) return [...announced.values()];
  return [{ id: UNANNOUNCED, name: t("your wallet"), provider }];
}

/**
 * Send a request to a wallet. If the visitor declines it there, the error has `isDeclined`.
 * @param {BrowserWallet} wallet
 */
async function ask({ provider }, method, params = undefined) {
  try {
    return await provider.request({ method, params });
  } catch (cause) {
    const isDeclined = cause.code === USER_REJECTED;
    const message = isDeclined ? t("You have declined this in your wallet.") : cause.message;
    throw Object.assign(new Error(message, { cause }), { isDeclined });
  }
}

/** Ask a wallet for its addresses, of which the selected one is the first. It may ask the visitor to unlock it. */
export async function requestAddresses(wallet) {
  return (await ask(wallet, "eth_requestAccounts")).map((address) => getAddress(address));
}

/** Bring a wallet to the gateway's `chain`, since it signs only for its current one. It is added if necessary. */
export async function selectChain(wallet, chain) {
  const { chain_id: id, public_rpc: rpc } = chain;
  const chainId = `0x${id.toString(16)}`;
  const isSelected = async () => Number(await ask(wallet, "eth_chainId")) === id;
  const select = () => ask(wallet, "wallet_switchEthereumChain", [{ chainId }]);
  if (await isSelected()) return;
  try {
    await select().catch(async (error) => {
      // Wallets do not agree on the code for an unknown chain.
      if (error.isDeclined || !rpc) throw error;
      const nativeCurrency = { name: "ETH", symbol: "ETH", decimals: 18 };
      const chainName = t("Chain {id}", { id });
      await ask(wallet, "wallet_addEthereumChain", [{ chainId, chainName, nativeCurrency, rpcUrls: [rpc] }]);
      if (!(await isSelected())) await select(); // adding a chain need not select it (EIP-3085)
    });
  } catch (cause) {
    if (cause.isDeclined) throw cause;
    const remedy = t("Add it in the wallet's settings, or disconnect the wallet to use this browser's key.");
    throw new Error(`${t("Your wallet could not switch to the chain with ID {id}.", { id })} ${remedy}`, { cause });
  }
}

/** Ask a wallet to list the token in which the gateway's `chain` pays (EIP-747). */
export async function watchToken(wallet, chain) {
  await selectChain(wallet, chain);
  await ask(wallet, "wallet_watchAsset", { type: "ERC20", options: { address: chain.token, ...chain.currency } });
}

/** Let a wallet show a full EIP-712 message to the visitor, and return the signature of its account `address`. */
export async function signTypedData(wallet, address, message) {
  const signature = await ask(wallet, "eth_signTypedData_v4", [address, JSON.stringify(message)]);
  if (!/^0x[0-9a-f]{130}$/i.test(signature)) {
    throw new Error(t("This gateway cannot take the signature of a contract's account. Choose an ordinary account."));
  }
  // Some hardware wallets end a signature with 0 or 1, where contracts expect 27 or 28.
  return signature.replace(/00$/, "1b").replace(/01$/, "1c");
}
