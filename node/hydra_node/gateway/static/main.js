// The entry point of the gateway's page.
//
// The page has two sections. data/section.js collects items for campaigns, and compute/section.js computes gradients.
// The same files serve a public gateway, where the visitor signs with an account in wallet.js, and a host's page,
// where person.js knows the visitor by a personal link. site.js says which of the two this is.

import "./compatibility.js";
import { ComputeSection } from "./compute/section.js";
import { showOthersWithdrawals } from "./data/leftovers.js";
import * as data from "./data/section.js";
import { keepSendingForOthers } from "./data/withdrawals.js";
import { at } from "./dom.js";
import { mountPay } from "./pay.js";
import { currentPerson, LINK } from "./person.js";
import { mountProfile } from "./profile.js";
import { isHosted } from "./site.js";
import { countRequests } from "./traffic.js";
import { idbReady } from "./vendor/fixes.js";
import { mountWelcome } from "./welcome.js";
import { translateDocument } from "./words.js";

/** Let the page open without a connection. Browsers refuse that without a certificate that they trust. */
async function keepOffline() {
  // The host was upgraded, and this page still has the old files. That is found out right after it has loaded.
  navigator.serviceWorker?.addEventListener("controllerchange", () => location.reload());
  await navigator.serviceWorker?.register("/offline.js");
}

function mount() {
  if (isHosted) keepSendingForOthers(showOthersWithdrawals);
  if (isHosted && !currentPerson()) return mountWelcome();
  if (isHosted) mountProfile();
  else mountPay();
  if (isHosted) keepOffline().catch((error) => console.warn("The page cannot open without a connection:", error));
  data.mount();
  new ComputeSection().mount();
}

translateDocument();
at("unencrypted").hidden = isSecureContext;
countRequests();
document.body.className = isHosted ? "is-hosted" : "is-public";
// A link that opens in this tab does not load the page by itself.
addEventListener("hashchange", () => isHosted && LINK.test(location.hash) && location.reload());
idbReady().then(mount); // on iOS 14.6, IndexedDB never opens if it is used too early
