// The dialog that explains a transaction before the wallet prompts for a signature.

import { at, facts, h, show } from "./dom.js";
import { amount } from "./format.js";
import { explain, send, waitForReceipt } from "./wallet.js";

const dialog = at("dialog");
let go = () => {};

at("dialog-go").addEventListener("click", () => go());
at("dialog-close").addEventListener("click", () => dialog.close());

/** POST to the server. Errors carry its user-facing message. */
export async function post(path) {
  const response = await fetch(path, { method: "POST" });
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}

/** Open the dialog. Its primary button is labeled `verb` and calls `action`. */
export function open(title, body, verb, action) {
  at("dialog-title").textContent = title;
  at("dialog-status").textContent = "";
  at("dialog-go").hidden = !verb;
  at("dialog-go").textContent = verb;
  at("dialog-go").disabled = false;
  show("dialog-body", body);
  go = action;
  if (!dialog.open) dialog.showModal();
}

/** Cancel, refund or claim as `account`. */
export const act = (job, action, account) => sign(`/jobs/${job}/${action}?account=${account}`);

/** Guide the user through signing the transaction proposed by `path`. */
async function sign(path) {
  let proposal;
  try {
    proposal = await post(path);
  } catch (error) {
    open("Cannot prepare the transaction", h("p", {}, error.message), "");
    return;
  }
  const body = [
    proposal.words.map((sentence) => h("p", {}, sentence)),
    facts(
      ["estimated network fee", amount(proposal.fee_wei, "ETH")],
      ["from", h("code", {}, proposal.transaction.from)],
      ["contract call", h("code", {}, proposal.contract)],
    ),
  ];
  open(proposal.title, body, "Open the wallet", () => execute(proposal));
}

async function execute(proposal) {
  const status = at("dialog-status");
  at("dialog-go").disabled = true;
  try {
    status.textContent = "Confirm in your wallet …";
    const hash = await send(proposal);
    status.textContent = "Waiting for the next block …";
    await waitForReceipt(hash);
  } catch (error) {
    status.textContent = explain(error);
    at("dialog-go").disabled = false;
    return;
  }
  open("Done", h("p", {}, `${proposal.title}: transaction confirmed.`), "");
}
