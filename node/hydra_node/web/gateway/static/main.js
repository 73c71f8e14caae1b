// The page's entry point and its wallet section.

import "./data.js";
import { at, h, reporting } from "./dom.js";
import * as wallet from "./wallet.js";

function showWallet() {
  const [connected, entered] = [wallet.connectedAddress(), wallet.enteredAddress()];
  at("paid-to").textContent = wallet.payoutAddress();
  at("paid-how").textContent = connected
    ? "This is your connected wallet. The contracts pay it directly."
    : entered
      ? "This is your payout address. Pay for computing arrives directly. Pay for data first reaches an account made in this browser, and the gateway forwards it."
      : "This address belongs to a key that is kept only in this browser. Back it up: clearing site data deletes it, and its tokens with it.";
  at("pay-goes").textContent = connected ? "your wallet" : entered ? "your payout address" : "a key in this browser, which you should back up";
  at("payout").value = entered;
  at("payout-form").hidden = Boolean(connected);
  const button = (text, action) => h("button", { type: "button", class: "secondary", click: reporting("wallet-status", action) }, text);
  const buttons = wallet.wallets().map((each) => button(`Connect ${each.info.name}`, () => wallet.connect(each)));
  at("wallets").replaceChildren(...(connected ? [button("Disconnect the wallet", wallet.disconnect)] : buttons));
}

at("payout-form").addEventListener("submit", reporting("wallet-status", () => {
  wallet.setPayout(at("payout").value.trim());
  return "Saved. It applies to what you contribute from now on.";
}));

at("backup").addEventListener("click", () => {
  h("a", { href: `data:application/json,${encodeURIComponent(wallet.backup())}`, download: "hydra-key.json" }).click();
  at("wallet-status").textContent = "Keep the file private: it can spend the key's tokens.";
});

at("restore").addEventListener("change", reporting("wallet-status", async ({ target }) => {
  const text = await target.files[0].slice(0, 4096).text();
  target.value = "";
  if (!confirm("Replace this browser's key? Its tokens are lost unless you have a backup of it.")) return "";
  wallet.restore(text);
  return "The key is restored.";
}));

at("pay-goes").addEventListener("click", () => (at("wallet").open = true));
at("unencrypted").hidden = isSecureContext;
addEventListener("hydra-wallet", showWallet);
wallet.reconnect();
import("./compute.js").then((m) => m.mount(document.getElementById("compute")));
