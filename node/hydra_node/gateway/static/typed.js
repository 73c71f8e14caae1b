// What a person has typed, kept through a reload. It is in localStorage, where it is safe as soon as the key is pressed.
// Each entry's key ends with the account, so it is deleted when its person is forgotten.

import { currentAccount } from "./person.js";

const PREFIX = "hydra-typed ";
const keyOf = (name) => `${PREFIX}${name} ${currentAccount}`;

/** Return what `keepTyped` has stored for the current person under this name, or null. */
export const loadTyped = (name) => JSON.parse(localStorage.getItem(keyOf(name)));

/** Store a JSON value under a name, or delete the entry if the value is "" or null. */
export function keepTyped(name, value) {
  try {
    if (value) localStorage.setItem(keyOf(name), JSON.stringify(value));
    else localStorage.removeItem(keyOf(name));
  } catch (error) {
    console.warn("The text stays in its field, but not through a reload:", error); // the device is full
  }
}

/** Return whether any text of the current person's is kept. */
export const hasTyped = () =>
  Object.keys(localStorage).some((key) => key.startsWith(PREFIX) && key.endsWith(currentAccount));

const controlsIn = (element) => [
  ...element.querySelectorAll("textarea, select, input:not([type=file]):not([type=range])"),
];

/** Return what the controls within an element hold, or null if nothing is typed into any. */
export function readControls(element) {
  const controls = controlsIn(element);
  if (!controls.some(({ type, value }) => value && !["radio", "select-one"].includes(type))) return null;
  return controls.map((each) => (each.type === "radio" ? each.checked : each.value));
}

/** Put the values from `readControls` back into the controls within an element. */
export function fillControls(element, values) {
  const controls = controlsIn(element);
  if (controls.length !== values?.length) return;
  for (const [index, control] of controls.entries()) {
    control[control.type === "radio" ? "checked" : "value"] = values[index];
    control.dispatchEvent(new Event("change"));
  }
}
