// The data submission form.

import { at, h } from "./dom.js";
import { size } from "./format.js";
import { post, sign } from "./signing.js";
import { wallet } from "./wallet.js";

let open = new Map();

/** List the campaigns that accept submissions, preserving the current selection. */
export function setCampaigns(campaigns) {
  open = new Map(campaigns.filter((each) => each.takes_data && each.title !== null).map((each) => [String(each.number), each]));
  at("give-form").hidden = open.size === 0;
  at("give-closed").hidden = open.size > 0;
  choices("campaign", [...open].map(([number, each]) => [number, `${number}: ${each.title}`]));
  terms();
}

function choices(id, options) {
  const select = at(id);
  const wanted = JSON.stringify(options);
  if (select.dataset.options === wanted) return;
  const chosen = select.value;
  select.dataset.options = wanted;
  select.replaceChildren(...options.map(([value, text]) => h("option", { value }, text)));
  if (options.some(([value]) => value === chosen)) select.value = chosen;
}

function terms() {
  const campaign = open.get(at("campaign").value);
  if (!campaign) return;
  choices("licence", campaign.licences.map((each) => [each, each]));
  if (at("consent-text").textContent !== campaign.consent) {
    at("consent-text").textContent = campaign.consent;
    at("consent").checked = false;
  }
}

at("campaign").addEventListener("change", terms);
at("file").addEventListener("change", () => {
  const [file] = at("file").files;
  at("give-status").textContent = file ? `${file.name}, ${size(file.size)}` : "";
});

at("give-form").addEventListener("submit", async (event) => {
  event.preventDefault();
  const status = at("give-status");
  if (!wallet.account) {
    status.textContent = "Connect a wallet first to sign the submission and receive the reward.";
    at("wallet").focus();
    return;
  }
  const [file] = at("file").files;
  at("give-button").disabled = true;
  status.textContent = "Validating and storing the file …";
  try {
    const query = new URLSearchParams({ campaign: at("campaign").value, licence: at("licence").value, account: wallet.account, name: file.name });
    const stored = await post(`/submissions?${query}`, file);
    status.textContent = `${stored.items} items, ${size(stored.size)}, stored as ${stored.cid}`;
    await sign(`/submissions/${stored.key}/submit`);
  } catch (error) {
    status.textContent = error.message;
  } finally {
    at("give-button").disabled = false;
  }
});
