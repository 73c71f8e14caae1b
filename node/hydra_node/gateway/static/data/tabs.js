// What the tabs of one browser know of one another, so that no two of them offer the same prompt.
// A tab that crashes stays listed. So what another tab shows may only be put off, and never be left out.

const TABS = "hydra-tabs";
const MAX_TABS = 8;

/** Names this tab until it loads a page again. */
export const thisTab = crypto.getRandomValues(new Uint32Array(2)).join("-");

/** @returns {{tab: string, campaign: number, index?: number}[]} The campaign and prompt of each other tab. */
export const otherTabs = () => (JSON.parse(localStorage.getItem(TABS)) ?? []).filter(({ tab }) => tab !== thisTab);

/** Tell the other tabs that this one shows a campaign, and the prompt with this `index`, if any. */
export function announce(campaign, index) {
  store([{ tab: thisTab, campaign, index }, ...otherTabs()].slice(0, MAX_TABS));
}

function store(tabs) {
  try {
    localStorage.setItem(TABS, JSON.stringify(tabs));
  } catch (error) {
    console.warn("Other tabs may offer the same prompt:", error); // the device is full
  }
}

addEventListener("pagehide", () => store(otherTabs()));
