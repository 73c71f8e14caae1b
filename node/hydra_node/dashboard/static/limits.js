// The form that changes this machine's limits. The server describes its fields.

import { at, h, nothing, post, show } from "./dom.js";

const PATH = "/machine/limits";
const label = (name) =>
  name
    .replace(/^cpu/, "CPU")
    .replace(/^./, (first) => first.toUpperCase())
    .replace("_", " ");

function control({ name, value, choices, default: usual }) {
  const attributes = { id: `limit-${name}`, name, "aria-describedby": `limit-${name}-help` };
  if (choices.length === 0) return h("input", { ...attributes, value, placeholder: `Default: ${usual}` });
  // The file may spell a choice in another way, such as "true" for "yes".
  const options = [...new Set(["", ...choices, value])].map((each) =>
    h("option", { value: each, selected: each === value }, each || `Default: ${usual}`),
  );
  return h("select", attributes, options);
}

function row(field) {
  return h(
    "p",
    {},
    h("label", { for: `limit-${field.name}` }, label(field.name)),
    control(field),
    h("span", { id: `limit-${field.name}-help`, class: "quiet" }, field.help),
  );
}

function report(text, kind) {
  at("limits-result").className = kind;
  at("limits-result").textContent = text;
}

/** Send only what was edited, so that a change from the command line in the meantime stays. */
async function save(form, fields) {
  const entered = (field) => form.elements[field.name].value.trim();
  const edited = fields.filter((field) => entered(field) !== field.value);
  const changes = Object.fromEntries(edited.map((field) => [field.name, entered(field)]));
  report("", "");
  try {
    await post(PATH, changes);
  } catch (error) {
    report(`Nothing was saved: ${error.message}`, "bad");
    return;
  }
  for (const field of edited) field.value = changes[field.name];
  report("Saved.", "");
}

/** Fill the form when it is opened. The page's updates leave it alone, or they would erase what is being typed. */
async function open() {
  const response = await fetch(PATH);
  if (!response.ok) throw new Error(await response.text());
  const fields = await response.json();
  const submit = (event) => {
    event.preventDefault();
    save(event.target, fields);
  };
  show(
    "limits-form",
    nothing(
      "A running trainer adopts these within seconds, unless a flag or variable overrides them. Empty a field to restore its default.",
    ),
    h(
      "form",
      { submit },
      h("div", { class: "fields" }, fields.map(row)),
      h("p", { class: "row" }, h("button", {}, "Save limits"), h("span", { id: "limits-result", role: "status" })),
    ),
  );
}

at("limits").addEventListener("toggle", () => {
  if (!at("limits").hasAttribute("open")) show("limits-form");
  else
    open().catch((error) => show("limits-form", h("p", { class: "bad" }, `Cannot read the limits: ${error.message}`)));
});
