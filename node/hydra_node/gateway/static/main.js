// The entry point of the gateway's page, and the buttons that back up and restore the visitor's key.
//
// The page has two sections. data/section.js collects items for campaigns, and compute/section.js computes gradients.
// The same files serve a public gateway, where the visitor signs with the key in wallet.js, and a host's page, where
// person.js knows the visitor by a personal link. site.js says which of the two this is.

import "./compatibility.js";
import { ComputeSection } from "./compute/section.js";
import * as data from "./data/section.js";
import { at, reporting, saveFile } from "./dom.js";
import { currentPerson, LINK } from "./person.js";
import { mountProfile } from "./profile.js";
import { isHosted } from "./site.js";
import { countRequests } from "./traffic.js";
import { idbReady } from "./vendor/fixes.js";
import * as wallet from "./wallet.js";
import { mountWelcome } from "./welcome.js";
import { t, translateDocument } from "./words.js";

function showWallet() {
  at("paid-to").textContent = wallet.pageAccount().address;
}

at("backup").addEventListener("click", () => {
  saveFile("hydra-key.json", wallet.backup());
  at("wallet-status").textContent = t("Keep the file private: it can spend the key's tokens.");
});

at("restore").addEventListener(
  "change",
  reporting("wallet-status", async ({ target }) => {
    const text = await new Response(target.files[0].slice(0, 4096)).text();
    target.value = "";
    if (!confirm(t("Replace this browser's key? Its tokens are lost unless you have a backup of it."))) return "";
    wallet.restore(text);
    return t("The key is restored.");
  }),
);

/** Let the page open without a connection. Browsers refuse that without a certificate that they trust. */
async function keepOffline() {
  // The host was upgraded, and this page still has the old files. That is found out right after it has loaded.
  navigator.serviceWorker?.addEventListener("controllerchange", () => location.reload());
  await navigator.serviceWorker?.register("/offline.js");
}

function mount() {
  if (isHosted && !currentPerson()) return mountWelcome();
  if (isHosted) mountProfile();
  if (isHosted) keepOffline().catch((error) => console.warn("The page cannot open without a connection:", error));
  data.mount();
  showWallet();
  new ComputeSection().mount();
}

translateDocument();
at("pay-goes").addEventListener("click", () => at("wallet").setAttribute("open", ""));
at("unencrypted").hidden = isSecureContext;
addEventListener("hydra-wallet", showWallet);
countRequests();
document.body.className = isHosted ? "is-hosted" : "is-public";
// A link that opens in this tab does not load the page by itself.
addEventListener("hashchange", () => isHosted && LINK.test(location.hash) && location.reload());
idbReady().then(mount); // on iOS 14.6, IndexedDB never opens if it is used too early
