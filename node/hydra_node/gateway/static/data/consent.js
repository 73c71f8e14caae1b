// The consent as the organizer has spoken it, for people who do not read. Only a host's page has it.

import { postJson } from "../request.js";
import { t } from "../words.js";
import { fetchingPlayButton } from "./audio.js";
import { parsePreviews } from "./items.js";

const TIMEOUT_MS = 180_000; // two minutes of sound take five megabytes

/**
 * Return the button that plays the consent of a `collection`, or with a class's `code` the latest one.
 * @param {{collection?: number, code?: string}} asked
 */
export function consentButton(asked, status) {
  const fetchClip = async () => {
    const { clip } = await postJson("/consent", { ...asked, with_sound: true }, TIMEOUT_MS);
    return parsePreviews([{ clip }])[0].clip;
  };
  return fetchingPlayButton(fetchClip, status, t("Hear what you agree to"));
}
