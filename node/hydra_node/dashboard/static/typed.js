// What the organizer has typed into a field and not saved yet. It outlasts a new drawing, another page and a reload.

const PREFIX = "typed:";

/** Return the unsaved text under a `key`, or null. */
export const typed = (key) => sessionStorage.getItem(PREFIX + key);

/** Keep an unsaved text under a `key`. */
export const noteTyped = (key, text) => sessionStorage.setItem(PREFIX + key, text);

/** Give a field its unsaved text, or else the `saved` one, and keep under a `key` whatever is typed into it. */
export function keepTyped(field, key, saved) {
  field.value = typed(key) ?? saved;
  field.addEventListener("input", () => noteTyped(key, field.value));
  return field;
}

/** Forget the text under a `key`, unless it has been changed since it was `sent`. */
export function forgetTyped(key, sent = typed(key)) {
  if (typed(key) === sent) sessionStorage.removeItem(PREFIX + key);
}
