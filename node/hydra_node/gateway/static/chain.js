// Brings a visitor's wallet to the gateway's chain, because wallets sign typed data only for their current one.

import { getChainId, switchChain } from "./vendor/viem.js";
import { t } from "./words.js";

const USER_REJECTED = 4001; // EIP-1193

/**
 * Switch a wallet to a chain. Throws if the visitor declines, or the wallet does not know the chain.
 *
 * @param {object} client The wallet's viem client.
 * @param {number} id
 */
export async function selectChain(client, id) {
  if ((await getChainId(client)) === id) return;
  try {
    await switchChain(client, { id });
  } catch (cause) {
    // Wallets do not agree on the code for an unknown chain.
    if (cause.code === USER_REJECTED) throw cause;
    const remedy = t("Add it in the wallet's settings, or disconnect the wallet to use this browser's key.");
    throw new Error(`${t("Your wallet could not switch to the chain with ID {id}.", { id })} ${remedy}`, { cause });
  }
}
