// Conversion of photos and texts to a campaign's items. Only feature bytes are uploaded, never a file.

const THUMBNAIL_SIDE = 160;
const BYTES_PER_CHARACTER = 3;

/** Return how many characters fit into a text of `bytes`, in Tamil or Chinese as in English. */
export const charactersIn = (bytes) => Math.floor(bytes / BYTES_PER_CHARACTER);

function draw(source, width, height) {
  const canvas = Object.assign(document.createElement("canvas"), { width, height });
  const context = Object.assign(canvas.getContext("2d"), { fillStyle: "white", imageSmoothingQuality: "high" });
  context.fillRect(0, 0, width, height);
  context.drawImage(source, 0, 0, width, height);
  return canvas;
}

/** Return a photo's upright pixels, stretched to `shape` like the campaign's reference set, and a thumbnail. */
export async function photoItem(file, [height, width, channels = 1]) {
  const image = Object.assign(new Image(), { src: URL.createObjectURL(file) }); // applies the EXIF orientation
  try {
    await image.decode();
  } catch {
    throw new Error(`${file.name} is not a photo that this browser can read.`);
  } finally {
    URL.revokeObjectURL(image.src);
  }
  // Some browsers alias when they shrink by more than half in one step.
  let scale = 1;
  while (scale < 8 && 2 * scale * width < image.naturalWidth && 2 * scale * height < image.naturalHeight) scale *= 2;
  let canvas = draw(image, scale * width, scale * height);
  for (scale /= 2; scale >= 1; scale /= 2) canvas = draw(canvas, scale * width, scale * height);
  const { data } = canvas.getContext("2d").getImageData(0, 0, width, height);
  const features = new Uint8Array(width * height * channels);
  for (let pixel = 0; pixel < width * height; pixel++) {
    const rgb = data.subarray(4 * pixel, 4 * pixel + 3);
    if (channels === 3) features.set(rgb, 3 * pixel);
    else features[pixel] = Math.round(0.299 * rgb[0] + 0.587 * rgb[1] + 0.114 * rgb[2]);
  }
  return { features, thumbnail: draw(canvas, THUMBNAIL_SIDE, THUMBNAIL_SIDE).toDataURL("image/jpeg") };
}

/** Return a text as zero-padded UTF-8. */
export function textItem(text, [length]) {
  const features = new Uint8Array(length);
  const { read } = new TextEncoder().encodeInto(text, features);
  if (read < text.length) {
    throw new Error(`“${text.slice(0, 30)}…” is too long by ${[...text.slice(read)].length} characters.`);
  }
  return { features, text };
}

/** Return the body of an upload. */
export function encode(items) {
  const size = 4 + items[0].features.length;
  const body = new Uint8Array(size * items.length);
  items.forEach(({ label, features }, index) => {
    new DataView(body.buffer).setUint32(index * size, label, true);
    body.set(features, index * size + 4);
  });
  return body;
}
