// The Web Worker of each further thread. It is sent its setup and then routines, and answers every message when done.

import { t } from "../words.js";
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
self.onmessageerror = () => postMessage({ failure: t("it cannot share the memory") });
