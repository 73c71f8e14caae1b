// The Web Worker of each additional computing thread. Its first message sets it up, and each later one is a routine to
// help with. It answers every message when it is done.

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
