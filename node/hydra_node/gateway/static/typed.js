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
