// The Web Worker of each further thread. It is sent its setup and then routines, and answers every message when done.

import { instantiate } from "./thread.js";

function answerWith(handle) {
  self.onmessage = async ({ data }) => {
    try {
      await handle(data);
      postMessage({});
    } catch (error) {
      postMessage({ failure: String(error) });
    }
  };
}

answerWith(async (setup) => answerWith(await instantiate(setup)));
self.onmessageerror = () => postMessage({ failure: "it cannot share the memory" });
