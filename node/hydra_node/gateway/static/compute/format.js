// Quantities as the visitor reads them.

export function size(bytes) {
  const rounded = (value) => value.toLocaleString(undefined, { maximumFractionDigits: 1 });
  if (bytes < 1e6) return `${Math.ceil(bytes / 1e3)} kB`;
  if (bytes < 1e9) return `${rounded(bytes / 1e6)} MB`;
  return `${rounded(bytes / 1e9)} GB`;
}

export function sampleCount(count) {
  return count === 1 ? "1 sample" : `${count.toLocaleString()} samples`;
}
