// Tells the visitor if the browser cannot run main.js. Any browser that knows modules must be able to run this file.

import translation from "./translation.js";

addEventListener("error", (event) => {
  const hasStarted = document.body.className !== "";
  if (hasStarted || !/SyntaxError|ReferenceError/.test(event.message)) return;
  const notice = document.getElementById("too-old");
  notice.textContent = translation.words[notice.textContent] || notice.textContent;
  notice.dir = "auto";
  notice.hidden = false;
  document.querySelector("main").hidden = true;
});
