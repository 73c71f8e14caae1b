// Quantities as the visitor reads them.

import { language, t } from "../words.js";

export function size(bytes) {
  const rounded = (value) => value.toLocaleString(language, { maximumFractionDigits: 1 });
  if (bytes < 1e6) return t("{size} kB", { size: Math.ceil(bytes / 1e3) });
  if (bytes < 1e9) return t("{size} MB", { size: rounded(bytes / 1e6) });
  return t("{size} GB", { size: rounded(bytes / 1e9) });
}

export function sampleCount(count) {
  return count === 1 ? t("1 sample") : t("{count} samples", { count: count.toLocaleString(language) });
}
