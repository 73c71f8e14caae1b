// Brings a visitor's wallet to the gateway's chain, because wallets sign typed data only for their current one.

import { getChainId, switchChain } from "./vendor/viem.js";
import { t } from "./words.js";

const USER_REJECTED = 4001; // EIP-1193
const ETHER = { name: "Ether", symbol: "ETH", decimals: 18 };

/**
 * Switch a wallet to a chain, and offer to add the chain if the wallet does not know it.
 *
 * @param {object} client The wallet's viem client.
 * @param {number} id
 * @param {string} publicRpc The URL that the operator has published, or "".
 */
export async function selectChain(client, id, publicRpc) {
  if ((await getChainId(client)) === id) return;
  try {
    await switchChain(client, { id });
  } catch (error) {
    // Wallets do not agree on the code for an unknown chain.
    if (error.code === USER_REJECTED) throw error;
    await addChain(client, id, publicRpc);
    // EIP-3085 leaves open whether adding a chain also selects it.
    if ((await getChainId(client)) !== id) await switchChain(client, { id });
  }
}

async function addChain(client, id, publicRpc) {
  const chain = {
    chainId: `0x${id.toString(16)}`,
    chainName: `Chain ${id}`,
    nativeCurrency: ETHER,
    rpcUrls: publicRpc ? [publicRpc] : [],
  };
  try {
    await client.request({ method: "wallet_addEthereumChain", params: [chain] });
  } catch (cause) {
    if (cause.code === USER_REJECTED) throw cause;
    const remedy = t("Add it in the wallet's settings, or disconnect the wallet to use this browser's key.");
    throw new Error(`${t("Your wallet could not add the chain with ID {id}.", { id })} ${remedy}`, { cause });
  }
}
