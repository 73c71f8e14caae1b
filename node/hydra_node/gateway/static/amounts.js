// Amounts of the network's token.

import { language } from "./words.js";

/** Format wei, the token's smallest unit, to four significant digits. */
export function tokens(wei, { symbol, decimals }) {
  const value = Number(wei) / 10 ** decimals;
  return `${value.toLocaleString(language, { maximumSignificantDigits: 4 })} ${symbol}`;
}
