// The People page of a hosted network: its codes, the people on phones, and the computers that can train.

import { command, startTask } from "./api.js";
import { at, bdi, buttonBar, disclosure, h, hint, inlineRow, panel, paragraph, show, table, update } from "./dom.js";
import { capitalized, count } from "./format.js";
import { button, progress } from "./tasks.js";
import { waitingComputers } from "./waiting_computers.js";

const PERSON_STATES = { unconfirmed: "waits for you", confirmed: "confirmed", removed: "removed" };
const CERTIFICATE_ADVICE = `The phone warns that the page is not private, because this computer has made its own
  certificate. Choose “Advanced” or “Show details”, and go on. Do so only on a Wi-Fi that you trust: a phone cannot tell
  this computer from an impostor in the same network.`;

const qrCode = ({ image }, name) => h("img", { class: "qr", src: image, alt: `QR code: ${name}` });
const anotherCode = () => h("a", { href: "#people" }, "Make another code");
const selectable = (text) => h("code", { class: "selectable" }, text);
const small = (id, text, subject, act, question) =>
  button(id, text, act, { kind: "plain", label: `${text}: ${subject}`, question });

/** Show a QR code alone, as large as the screen allows, and ready to print. */
function present(title, code, explanation) {
  show(
    "poster-body",
    h("h2", { id: "poster-title" }, title),
    qrCode(code, title),
    paragraph(explanation),
    selectable(code.link),
  );
  at("poster").showModal();
}
at("poster-print").addEventListener("click", () => print());
at("poster-close").addEventListener("click", () => at("poster").close());

/** Create the panel with which people join through one invitation. */
function invitationPanel(invitation, title, advice, chooser = null) {
  const { number, for_phones: code, by_address: fallback, places_left: places } = invitation;
  const steps = [
    "Scan this code with your phone's camera, and open the link. ",
    invitation.has_own_certificate && CERTIFICATE_ADVICE,
  ];
  const enlarge = (id, text, shown) =>
    button(`${id}-${number}`, text, async () => present(title, shown, steps), { kind: "plain" });
  const question = "Close this code? Nobody new can join with it. Those who have joined stay.";
  const close = () => command("close_invitation", { number });
  return h(
    "section",
    { class: "panel invitation" },
    qrCode(code, "the link for phones"),
    h(
      "div",
      {},
      h("h2", {}, "Invite people ", h("span", { class: "tag" }, bdi(invitation.name))),
      chooser,
      places > 0
        ? paragraph(`They scan it with a phone, or open the link below. Places left: ${count(places)}.`)
        : h("p", { class: "warning" }, "This code has no place left. ", anotherCode()),
      paragraph(selectable(code.link)),
      buttonBar(
        enlarge("show", "Show large, or print", code),
        button(`close-${number}`, "Close this code", close, { kind: "plain", question }),
      ),
      disclosure(
        `help-${number}`,
        "If a phone cannot connect",
        invitation.has_own_certificate && paragraph(CERTIFICATE_ADVICE),
        fallback &&
          paragraph("If the phone does not find the page: ", enlarge("fallback", "Show the other code", fallback)),
        paragraph(capitalized(advice || "check that the phone is online, and that your proxy or tunnel runs")),
      ),
      disclosure(
        `lend-${number}`,
        "To lend a laptop for training",
        paragraph("A confirmed person opens their own link on the laptop, and presses “Start computing”."),
        paragraph("With Hydra installed, a laptop is faster and trains any model. Send this only to your group:"),
        selectable(`hydra-node volunteer start "${invitation.for_computers}"`),
      ),
    ),
  );
}

/** The number of the invitation that a collection's page shows. Only the organizer changes it, or closes that one. */
let shownCode = 0;

/** Create the panel with one of the `group`'s codes, and a menu that draws another into the element with the ID `place`. */
export function codeChooser(place, group, title) {
  const { invitations: codes, advice } = group;
  const code =
    codes.find((each) => each.number === shownCode) ?? codes.find((each) => each.places_left > 0) ?? codes[0];
  if (!code) return h("p", { class: "panel" }, "All codes are closed. ", anotherCode());
  shownCode = code.number;
  const change = ({ target }) => {
    shownCode = Number(target.value);
    show(place, codeChooser(place, group, title));
  };
  const options = codes.map((each) => h("option", { value: each.number, selected: each === code }, each.name));
  const menu = h("select", { id: "shown-code", "aria-label": "Code to show", change }, options);
  return invitationPanel(code, title, advice, codes.length > 1 && menu);
}

/** Create the panel that asks the organizer to confirm newcomers. Return null if nobody waits for that. */
export function waitingPeople(people) {
  const names = people.filter((each) => each.state === "unconfirmed").map((each) => each.name);
  if (names.length === 0) return null;
  return h(
    "section",
    { class: "panel attention" },
    h("h2", {}, names.length === 1 ? "One person waits for you" : `${count(names.length)} people wait for you`),
    paragraph(names.map((name, index) => [index > 0 && ", ", bdi(name)])),
    hint(
      "They can already give data. Once confirmed, they can also check recordings and lend a laptop. Anybody can scan the code twice, so first see that each name is a different person.",
    ),
    buttonBar(button("confirm-all", "Confirm all", () => command("confirm_people", { names }))),
  );
}

function personButtons({ name, number, state }) {
  const own = "This link is only for you. It opens your page on any phone or laptop.";
  const link = (kind) => async () => present(name, await command(kind, { name }), own);
  const replacing = `Give ${name} a new link? The old one stops working. All that they gave stays theirs.`;
  const removing =
    `Remove ${name}? Their checks and the texts that they wrote no longer count, and a download with those is deleted. ` +
    "What they gave stays, unless you drop it.";
  const confirmText = state === "removed" ? "Admit again" : "Confirm";
  return inlineRow(
    state !== "confirmed" &&
      small(`confirm-${number}`, confirmText, name, () => command("confirm_people", { names: [name] })),
    small(`link-${number}`, "Show link", name, link("show_link")),
    small(`replace-${number}`, "Replace link", name, link("replace_link"), replacing),
    state !== "removed" &&
      small(`remove-${number}`, "Remove", name, () => command("remove_person", { name }), removing),
  );
}

const PERSON_COLUMNS = [
  ["Name", (each) => bdi(each.name)],
  [
    "Status",
    (each) => [
      h("span", { class: "tag", "data-state": each.state }, PERSON_STATES[each.state]),
      each.barred && h("div", { class: "bad" }, "A tab of theirs computed wrongly, and gets no more work"),
    ],
  ],
  ["Items given", (each) => count(each.items), "number"],
  ["Texts written", (each) => count(each.texts), "number"],
  ["Samples trained", (each) => count(each.samples), "number"],
  ["Actions", personButtons],
];

const COMPUTER_COLUMNS = [
  ["Computer", (each) => [bdi(each.name), each.is_tab && " (browser tab)"]],
  ["Status", (each) => [h("span", { class: "tag", "data-state": each.state }, each.state), " ", bdi(each.reason)]],
];

function memberButtons({ name, address, may_sponsor: maySponsor, is_owner: isOwner }) {
  if (isOwner) return "This computer";
  const [text, kind] = maySponsor
    ? ["Stop letting it start work", "forbid_member"]
    : ["Let it start collections and jobs", "allow_member"];
  // A member can move the rows with the length of its reason, so that a click lands on its button.
  const allowing = !maySponsor && `Let ${name} ask your people for data, and run any job on their computers?`;
  const removing = `Remove ${name}? This ends what it has started, and closes the code with which it has joined.`;
  return inlineRow(
    small(`allow-${address}`, text, name, () => command(kind, { name }), allowing),
    small(`remove-${address}`, "Remove", name, () => command("remove_member", { name }), removing),
  );
}

/** Create the panel that says which computers can train, or why not. With `members`, it also offers to manage them. */
export function computersPanel({ computers, waiting_computers: waiting = [] }, volunteering, members = []) {
  const ofMember = (content) => (computer) => {
    const member = !computer.is_tab && members.find((each) => each.name === computer.name);
    return member ? content(member) : "";
  };
  const memberColumns = [
    ["Samples trained", ofMember((each) => count(each.samples)), "number"],
    ["Items given", ofMember((each) => count(each.items)), "number"],
    ["Actions", ofMember(memberButtons)],
  ];
  return panel(
    "Computers",
    waitingComputers(waiting),
    table("Computers", [...COMPUTER_COLUMNS, ...(members.length > 0 ? memberColumns : [])], computers),
    hint(
      "The best speech model needs laptops with Hydra installed. For a smaller one, a confirmed person can lend a laptop by opening their link on it, and pressing “Start computing”.",
    ),
    volunteering,
  );
}

/** Create the button that lets this computer train, given the `state` of its trainer. Nothing while that works. */
export function volunteerButton(state, task) {
  const question = "From now on, let this computer train also while you use it, and on battery?";
  const anyway = button("volunteer", "Train on this computer anyway", () => command("train_anyway"), { question });
  if (state === "paused") return buttonBar(anyway);
  const start = button("volunteer", "Train on this computer", () => startTask({ action: "volunteer" }));
  return state === "stopped" && [task?.state !== "running" && buttonBar(start), progress("volunteer", task)];
}

at("invite").addEventListener("submit", async (event) => {
  event.preventDefault();
  const pressed = at("invite-button");
  if (pressed.ariaBusy) return;
  pressed.ariaBusy = "true";
  try {
    await command("invite", { name: at("invite-name").value, number: at("invite-places").value });
    at("invite-name").value = "";
    show("invite-error");
  } catch (error) {
    show("invite-error", h("p", { class: "field-error" }, capitalized(error.message)));
  }
  pressed.ariaBusy = null;
});

/** Draw the People page, which only the owner of a hosted network sees. */
export function people({ group, tasks }) {
  if (!group?.is_owner) return;
  const { invitations, people: everybody, members, computers, advice, own_trainer: ownTrainer } = group;
  update("people-waiting", everybody, () => waitingPeople(everybody));
  update("people-list", everybody, () =>
    panel(
      "People",
      everybody.length > 0
        ? table("People", PERSON_COLUMNS, everybody)
        : hint("Nobody has joined yet. Show them a code from below."),
    ),
  );
  update("people-computers", [computers, members, ownTrainer, tasks.volunteer], () =>
    computersPanel(group, volunteerButton(ownTrainer, tasks.volunteer), members),
  );
  update("people-codes", invitations, () =>
    invitations.map((each) => invitationPanel(each, `Join us: ${each.name}`, advice)),
  );
}
