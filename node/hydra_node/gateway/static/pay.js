// On a public gateway, the panel that shows where the visitor's pay goes and what has arrived there. It connects a
// wallet, backs up and restores the page's key, and moves that key's tokens.

import { askVisitor, at, field, h, reporting, saveFile, showFacts, showText } from "./dom.js";
import { formatTime, formatTokens } from "./format.js";
import { available, watchToken } from "./providers.js";
import { getJson, post } from "./request.js";
import * as wallet from "./wallet.js";
import { t } from "./words.js";

const fetchChain = async () => (await getJson("/data/campaigns")).chain;

/** Whether the balances may have changed since the page has shown them. */
let isStale = true;
/** @type {{owner: string, nonce: number} | undefined} A move that was sent without success, and may yet be recorded. */
let doubted;

/** Connect the panel's controls, and look for wallets. */
export function mountPay() {
  const on = (id, event, action) => at(id).addEventListener(event, reporting("wallet-status", action));
  on("backup", "click", backUp);
  on("restore", "change", restore);
  on("disconnect", "click", wallet.disconnect);
  on("add-token", "click", addToken);
  on("save-payout", "click", savePayout);
  on("payout-form", "submit", move);
  at("pay-goes").addEventListener("click", () => at("wallet").setAttribute("open", ""));
  at("take-pay").addEventListener("click", () => {
    at("wallet").setAttribute("open", "");
    at("payout").focus();
  });
  at("wallet").addEventListener("toggle", () => dispatchEvent(new Event("hydra-pay")));
  addEventListener("hydra-wallet", showAccounts);
  wallet.followWallets();
}

function showAccounts() {
  const [connected, key] = [wallet.connectedAddress(), wallet.pageAccount().address];
  if (at("paid-to").textContent !== wallet.contributorAddress() || at("key-address").textContent !== key) {
    for (const id of ["balances", "earnings"]) showFacts(id, {});
    at("moves").replaceChildren();
    field("payout").value = wallet.payoutAddress();
    isStale = true;
  }
  showText("paid-to", wallet.contributorAddress());
  showText("key-address", key);
  showText("computing-paid-to", wallet.payoutAddress() || key);
  const toKey = t("The pay goes to a key in this browser. Back it up: you also need it to withdraw.");
  showText("pay-goes", connected ? t("The pay goes to your wallet.") : toKey);
  at("connected").hidden = !connected;
  at("unconnected").hidden = Boolean(connected);
  at("no-wallet").hidden = available().length > 0;
  at("connect-first").hidden = Boolean(connected) || available().length === 0;
  const button = (status) => (each) => {
    const click = reporting(status, () => {
      showText(status, t("Open your wallet, and answer it."));
      return wallet.connect(each);
    });
    return h("button", { type: "button", click }, t("Connect {wallet}", { wallet: each.name }));
  };
  at("wallets").replaceChildren(...available().map(button("wallet-status")));
  at("first-wallets").replaceChildren(...available().map(button("data-status")));
}

/**
 * Show what the visitor's accounts hold. That costs the gateway a request to its chain, so the page asks only while the
 * panel is open, or if something `hasChanged`.
 */
export async function refreshBalances(hasChanged) {
  if (hasChanged) isStale = true;
  if (!(isStale || doubted || at("wallet").hasAttribute("open"))) return;
  const addresses = wallet.ownAddresses();
  const accounts = await Promise.all(addresses.map((each) => getJson(`/data/accounts/${each}/balance`)));
  if (addresses.join() !== wallet.ownAddresses().join()) return;
  const format = (wei) => formatTokens(wei, accounts[0].currency);
  const balances = accounts.map((each) => format(each.balance_wei));
  const facts = {
    [t("Paid for data")]: format(accounts.reduce((sum, each) => sum + BigInt(each.data_wei), 0n)),
    [t("In your wallet")]: wallet.connectedAddress() && balances[0],
    [t("On this browser's key")]: balances[balances.length - 1],
  };
  for (const id of ["balances", "earnings"]) showFacts(id, facts);
  showMoves(addresses[addresses.length - 1], accounts[accounts.length - 1]);
  isStale = false;
}

const describeMove = ({ wei, recipient }, currency) =>
  t("{amount} moved to {address}.", { amount: formatTokens(wei, currency), address: recipient });

/** List the moves of the page's key, offer another if it has tokens, and tell the outcome of one that was in doubt. */
function showMoves(owner, { moves, currency, balance_wei: balance }) {
  const entry = (each) =>
    h("li", {}, h("div", { class: "quiet" }, formatTime(each.time - Date.now() / 1000)), describeMove(each, currency));
  at("moves").replaceChildren(...moves.map(entry).reverse());
  at("take-pay").hidden = BigInt(balance) === 0n;
  const recorded = doubted?.owner === owner && moves.find(({ nonce }) => nonce === doubted.nonce);
  if (!recorded) return;
  showText("wallet-status", describeMove(recorded, currency));
  doubted = undefined;
}

function backUp() {
  saveFile("hydra-key.json", wallet.backup());
  return t("Keep the file private: it can spend the key's tokens.");
}

async function restore({ target }) {
  const text = await new Response(target.files[0].slice(0, 4096)).text();
  target.value = "";
  if (!confirm(t("Replace this browser's key? Its tokens are lost unless you have a backup of it."))) return "";
  wallet.restore(text);
  return t("The key is restored.");
}

async function addToken() {
  const chain = await fetchChain();
  showText("wallet-status", t("Open your wallet, and answer it."));
  await watchToken(await wallet.readyWallet(chain), chain);
}

async function savePayout() {
  const typed = field("payout").value.trim();
  wallet.savePayout(typed && wallet.parseAddress(typed));
  return t("Saved. It applies once this device next computes.");
}

/** Move all tokens of the page's key to the address in the form, if the visitor confirms that. */
async function move() {
  const [key, recipient] = [wallet.pageAccount(), wallet.parseAddress(field("payout").value)];
  const path = `/data/accounts/${key.address}/move`;
  at("payout-form").inert = true;
  try {
    const { balance_wei: balance } = await getJson(`/data/accounts/${key.address}/balance`);
    if (BigInt(balance) === 0n) return t("Nothing to move yet.");
    const [chain, quote] = await Promise.all([fetchChain(), getJson(`${path}?recipient=${recipient}`)]);
    const amount = formatTokens(quote.amount, chain.currency);
    const network = { id: chain.chain_id, token: chain.token };
    const effects = [
      h("p", {}, h("code", {}, recipient)),
      h("p", {}, t("It arrives on the chain with ID {id}, as the token {token}.", network)),
      h("p", {}, t("You cannot undo this. Use a wallet of your own: an exchange may not take this token.")),
    ];
    const question = t("Move {amount} to this address?", { amount });
    if (!(await askVisitor(question, effects, { yes: t("Yes, move it") }))) return "";
    showText("wallet-status", t("Moving …"));
    const signatures = await wallet.signMove(chain, key, recipient, quote);
    doubted = undefined;
    await post(path, { recipient, amount: quote.amount, deadline: quote.deadline, ...signatures }).catch((cause) => {
      // Also after a refusal, since the gateway may only have stopped waiting for the chain.
      doubted = { owner: key.address, nonce: quote.nonce };
      if (cause.status < 500) throw cause;
      const unknown = t(
        "No answer came. If the pay has moved, this page says so as soon as it knows. Trying again is safe.",
      );
      throw new Error(unknown, { cause });
    });
    return t("{amount} moved to {address}.", { amount, address: recipient });
  } finally {
    at("payout-form").inert = false;
    dispatchEvent(new Event("hydra-pay"));
  }
}
