// The people who use this browser on a host's page. The secret in a person's link is all that identifies them.
// A page serves one person from the moment it loads. Switching loads it again, so nothing passes to the next person.

import { isHosted } from "./site.js";

/** @typedef {{secret: string, name: string, account: string, state?: string, hasKeptLink?: boolean}} Person */

const [PEOPLE, CHOSEN] = ["hydra-people", "hydra-person"];

/** The start of a fragment that holds a class's code or a person's secret. */
export const LINK = /^#(class|person)=/;

/** @returns {Person[]} */
export const knownPeople = () => JSON.parse(localStorage.getItem(PEOPLE)) ?? [];

/** Return the person with this account, if this browser knows one. */
export const personWith = (account) => knownPeople().find((each) => each.account === account);

/** Return the person who has last used this browser, unless they have made way for another. */
export const lastPerson = () => personWith(localStorage.getItem(CHOSEN));

/**
 * The account of the person whom this page serves, or "". It is empty right after a link was opened, because that may
 * have been somebody else, who is first asked who they are.
 */
export const currentAccount = (isHosted && !LINK.test(location.hash) && lastPerson()?.account) || "";

/** @returns {Person | null} Whom this page serves. That is nobody on a public gateway, or before somebody has joined. */
export const currentPerson = () => personWith(currentAccount) ?? null;

/**
 * Return the HTTP headers that authenticate a request as this person. Without a person, there are none.
 * @param {{secret: string} | null} person
 * @returns {Record<string, string>}
 */
export function authorization(person = currentPerson()) {
  return person ? { Authorization: `Bearer ${person.secret}` } : {};
}

/** Store a person, or what has changed about one. A replacement link has the same account, and so the same drafts. */
export function rememberPerson(person) {
  const others = knownPeople().filter((each) => each.account !== person.account);
  localStorage.setItem(PEOPLE, JSON.stringify([{ ...personWith(person.account), ...person }, ...others]));
}

/** Delete a person's secret from this browser, and every localStorage entry whose key ends with their account. */
export function forgetPerson(account) {
  localStorage.setItem(PEOPLE, JSON.stringify(knownPeople().filter((each) => each.account !== account)));
  for (const key of Object.keys(localStorage)) if (key.endsWith(account)) localStorage.removeItem(key);
}

/** Reload the page as the person with the account `chosen`. With "", the page then asks who is there. */
export function switchTo(chosen) {
  localStorage.setItem(CHOSEN, chosen);
  location.reload();
}
