// The list of what is not sent yet. Items whose campaign has closed or is full can go to the next one, or into a file.

import { askVisitor, at, h, reporting, saveFile, showText } from "../dom.js";
import { postJson } from "../request.js";
import { t, translateDefault } from "../words.js";
import { toArchive } from "./archive.js";
import * as holdings from "./holdings.js";
import { columnsAsked, listEntry, previewItem } from "./items.js";
import { lacksRoom } from "./outbox.js";
import * as unsent from "./unsent.js";
import { Stage } from "./unsent.js";

/** @import { Form } from "./form.js" */

const MAX_MATCHED = 1000; // so many hashes fit into a request

/** How many withdrawals wait that were made here by others than the current person. */
let othersWithdrawals = 0;

/** Take the number of other people's withdrawals that are not sent yet, and show it to whoever holds the phone. */
export function showOthersWithdrawals(count) {
  othersWithdrawals = count;
  showText("others-unsent", count ? t("Withdrawals not sent yet: {count}", { count }) : "");
  showUnsentCount();
}

/** Show at the top of the page how many items and withdrawals are not sent yet. */
export function showUnsentCount() {
  const [items, withdrawals] = [unsent.ownedBy().length, holdings.countUnsent() + othersWithdrawals];
  const waiting = [
    items > 0 && t("Not sent yet: {count}", { count: items }),
    withdrawals > 0 && t("Withdrawals not sent yet: {count}", { count: withdrawals }),
  ].filter(Boolean);
  showText("unsent-count", waiting.join(" · ") || t("Nothing waits to be sent"));
  at("unsent-count").classList.toggle("bad", waiting.length > 0);
  at("unsent-count").setAttribute("href", items === 0 && withdrawals > 0 ? "#submissions" : "#unsent");
}

/**
 * Show how many items are not sent yet, and list those that are not in the form, with what can be done about them.
 * @param {Form} form
 */
export function showUnsent(form) {
  const own = unsent.ownedBy();
  const count = own.length;
  showText("unsent-title", t("Not sent yet: {count}", { count }));
  showUnsentCount();
  const inForm = own.filter((item) => isInForm(form, item));
  showText(
    "unsent-draft",
    inForm.length ? t("Waiting for your tap on Add or Submit: {count}", { count: inForm.length }) : "",
  );
  showText("refusals", [...new Set(own.map((item) => item.refusal))].join(" ").trim());
  at("unsent").hidden = count === 0;

  const listed = own.filter((item) => !inForm.includes(item));
  // Replacing the buttons at each poll could swallow a tap.
  const states = listed.map((item) => [item.id, isStuck(form, item), describe(form, item)]);
  const key = JSON.stringify([form.campaign?.number, states]);
  if (key + form.isCollecting === at("leftovers").dataset.key) return;
  at("leftovers").dataset.key = key + form.isCollecting;
  const ofDraft = ({ draft }) => listed.filter((item) => item.draft === draft);
  at("leftovers").replaceChildren(...unsent.firstOfEachDraft(listed).map((first) => article(form, ofDraft(first))));
}

/** Return whether an item is in the form's list or, if it is not added yet, in the fields of a tab. */
const isInForm = (form, item) => form.isCollecting && item.draft === form.draftKey() && !unsent.isSubmitted(item);

/** Return whether an item may stay where it is unless the visitor acts. */
const isStuck = (form, item) => !unsent.isSubmitted(item) || !form.isOpen(item) || lacksRoom(item);

/** @param {Form} form */
function article(form, items) {
  const [{ campaign }] = items;
  const stuck = items.filter((item) => isStuck(form, item));
  const fitting = stuck.filter(
    (item) => form.isCollecting && item.draft !== form.draftKey() && fits(item, form.campaign),
  );
  const button = (text, action, style = "secondary") =>
    h("button", { type: "button", class: style, click: reporting("unsent-status", action) }, text);
  const save = button(t("Save as a file"), async () =>
    saveFile(`hydra-${campaign.number}.tar`, await toArchive(items)),
  );
  const outlooks = [...new Set(items.map((item) => describe(form, item)))].flatMap((outlook) => {
    const alike = items.filter((item) => describe(form, item) === outlook);
    const entries = alike.map((item) => listEntry(previewItem(columnsAsked(item.campaign, "each"), item)));
    const count = t("Items: {count}.", { count: alike.length });
    return [h("p", { class: "outlook" }, `${count} ${outlook}`), h("ul", { class: "items" }, entries)];
  });
  return h(
    "article",
    {},
    h("h3", {}, h("bdi", {}, translateDefault(campaign.title))),
    outlooks,
    fitting.length > 0 &&
      button(t("Move to “{title}”", { title: translateDefault(form.campaign.title) }), () => move(form, fitting), ""),
    h("div", { class: "row" }, save, stuck.length > 0 && button(t("Delete"), () => discard(stuck))),
  );
}

/** @param {Form} form */
function describe(form, item) {
  if (!form.chain) return "";
  if (unsent.isSubmitted(item)) {
    if (!form.isOpen(item)) return t("This campaign has closed. These are sent by themselves if it opens again.");
    if (lacksRoom(item))
      return t("This campaign has no room for these now. They are sent by themselves if it gets some.");
    return t("These are sent by themselves while this page is open. You can go on.");
  }
  if (!form.isOpen(item)) return t("This campaign has closed. You can keep these for the next one, or save them.");
  if (item.draft !== form.draftKey()) return t("Choose this campaign above to submit these.");
  return t("This campaign does not take these now. You can keep them for the next one, or save them.");
}

/** Return whether a campaign asks for an item's columns, and knows its labels. The gateway checks the sizes. */
function fits(item, { columns }) {
  const layout = (all) => JSON.stringify(all.map(({ name, kind, role, asked }) => [name, kind, role, asked]));
  const labels = columns.filter(({ role, kind, asked }) => role === "label" && kind === "category" && asked === "each");
  const hasKnownLabels = labels.every(({ name, names }) => names.includes(item.cells.get(name)));
  return layout(columns) === layout(item.campaign.columns) && hasKnownLabels;
}

/**
 * Put items into the chosen campaign's draft, from where they are sent only with consent to that campaign.
 * A prompt's index means something else there, so the gateway looks each prompt up by the hash of its content.
 *
 * @param {Form} form
 */
async function move(form, all) {
  const [campaign, draft, items] = [form.campaign, form.draftKey(), all.slice(0, MAX_MATCHED)];
  let moved = items;
  if (campaign.has_prompts) {
    const hashes = items.map((item) => item.prompt.hash);
    const indices = await postJson(`/data/campaigns/${campaign.number}/matches`, hashes);
    const renumbered = items.map((item, at) => ({ ...item, prompt: { ...item.prompt, index: indices[at] } }));
    moved = renumbered.filter((item) => item.prompt.index !== null);
  }
  await unsent.save(moved, { campaign, draft, stage: Stage.DRAFT, refusal: "" });
  await form.choose(); // which takes back any consent, and the prompts that are now answered
  await form.refresh(true);
  const count = moved.length;
  if (count > 0) showText("add-status", t("{count} moved here. Read the terms, and submit them.", { count }));
  if (count > 0) at("add-status").scrollIntoView({ block: "center" });
  return count < items.length ? t("The others stay here, because that campaign does not ask for them.") : "";
}

async function discard(items) {
  const warning = h("p", {}, t("They were never sent, so they are gone for good unless you have saved them."));
  const question = t("Delete {count} items?", { count: items.length });
  if (await askVisitor(question, warning, { yes: t("Yes, delete them") })) await unsent.remove(items);
}
