// Saves unsent items as one tar file, which Hydra can read as a dataset. Separate files would not do, because browsers
// silently drop some of many downloads.

import { toWav } from "./audio.js";
import { toPng } from "./photos.js";

const BLOCK = 512;

/**
 * Return an archive of the items' recordings and photos, with all other cells in metadata.jsonl.
 *
 * @param {import("./items.js").Item[]} items
 */
export async function toArchive(items) {
  const files = new Map();
  const rows = [];
  for (const { cells, prompt } of items) {
    const asked = (prompt?.cells ?? []).map(({ name, text, image, clip }) => [name, text ?? image ?? clip]);
    const row = new Map();
    for (const [name, value] of [...asked, ...cells]) {
      const file = value instanceof Int16Array ? toWav(value) : value?.pixels && (await toPng(value));
      const path = file && `${files.size + 1}.${file.type.split("/")[1]}`;
      if (file) files.set(path, file);
      row.set(file && !row.has("file_name") ? "file_name" : name, path ?? value);
    }
    rows.push(`${JSON.stringify(Object.fromEntries(row))}\n`);
  }
  files.set("metadata.jsonl", new Blob(rows));
  const entries = [...files].flatMap(([path, file]) => [header(path, file), file, padding(file)]);
  return new Blob([...entries, new Uint8Array(2 * BLOCK)]);
}

const padding = ({ size }) => new Uint8Array((BLOCK - (size % BLOCK)) % BLOCK);
const octal = (number, width) => `${Math.floor(number).toString(8)}\0`.padStart(width, "0");

/** Return a POSIX header: name, mode, owner, group, size, time, checksum, type, link and format. */
function header(path, { size }) {
  const before = [path.padEnd(100, "\0"), octal(0o644, 8), octal(0, 8), octal(0, 8), octal(size, 12)].join("");
  const time = octal(Date.now() / 1000, 12);
  const fill = (checksum) => `${before}${time}${checksum}${"0".padEnd(101, "\0")}ustar\x0000`;
  const sum = [...fill(" ".repeat(8))].reduce((total, letter) => total + letter.charCodeAt(0), 0);
  return fill(octal(sum, 8)).padEnd(BLOCK, "\0");
}
