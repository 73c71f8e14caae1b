// The night screen: black all over until it is tapped. A page cannot dim the display itself.

import { at } from "../dom.js";

const DARK = "hydra-night"; // stored, so that a reload does not light up the room

export function mountNightScreen() {
  const screen = /** @type {HTMLDialogElement} */ (at("night"));
  at("compute-night").addEventListener("click", async () => {
    sessionStorage.setItem(DARK, "yes");
    // First, because whatever is raised last lies on top. iPhones have no full screen for pages.
    await document.documentElement.requestFullscreen?.().catch((error) => console.warn("No full screen:", error));
    screen.showModal();
  });
  screen.addEventListener("click", () => screen.close());
  screen.addEventListener("close", () => {
    sessionStorage.removeItem(DARK);
    if (document.fullscreenElement) document.exitFullscreen();
  });
  if (sessionStorage.getItem(DARK)) screen.showModal();
}
