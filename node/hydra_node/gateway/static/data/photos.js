// Conversion of photos to raw pixels. No file is uploaded, so neither is its location or any other metadata.

import { t } from "../words.js";

const THUMBNAIL_SIDE = 160;

function draw(source, width, height) {
  const canvas = Object.assign(document.createElement("canvas"), { width, height });
  const context = Object.assign(canvas.getContext("2d"), { fillStyle: "white", imageSmoothingQuality: "high" });
  context.fillRect(0, 0, width, height);
  context.drawImage(source, 0, 0, width, height);
  return canvas;
}

/** Return the width and height of a picture that is shrunk until neither exceeds `side`. */
function fit(width, height, side) {
  const factor = Math.min(1, side / Math.max(width, height));
  return [width, height].map((length) => Math.max(1, Math.round(factor * length)));
}

/** Encode the raw pixels that `decodePhoto` has returned as a PNG file. */
export function toPng({ width, height, pixels }) {
  const image = new ImageData(width, height);
  const channels = pixels.length / (width * height);
  for (let pixel = 0; pixel < width * height; pixel++) {
    const rgb = [0, 1, 2].map((channel) => pixels[channels * pixel + (channel % channels)]);
    image.data.set([...rgb, 255], 4 * pixel);
  }
  const canvas = Object.assign(document.createElement("canvas"), { width, height });
  canvas.getContext("2d").putImageData(image, 0, 0);
  return new Promise((resolve) => canvas.toBlob(resolve));
}

/**
 * Decode a photo's file into raw, upright pixels, with a thumbnail. The photo keeps its aspect ratio, and is shrunk
 * until it fits the longer side of the column's shape. Throws if the browser cannot read the file.
 */
export async function decodePhoto(file, [maxHeight, maxWidth, channels = 1]) {
  const image = Object.assign(new Image(), { src: URL.createObjectURL(file) }); // applies the EXIF orientation
  try {
    await image.decode();
  } catch {
    throw new Error(t("{file} is not a photo that this browser can read.", { file: file.name }));
  } finally {
    URL.revokeObjectURL(image.src);
  }
  const [width, height] = fit(image.naturalWidth, image.naturalHeight, Math.max(maxHeight, maxWidth));
  // Some browsers alias when they shrink by more than half in one step.
  let scale = 1;
  while (scale < 8 && 2 * scale * width < image.naturalWidth) scale *= 2;
  let canvas = draw(image, scale * width, scale * height);
  for (scale /= 2; scale >= 1; scale /= 2) canvas = draw(canvas, scale * width, scale * height);
  const { data } = canvas.getContext("2d").getImageData(0, 0, width, height);
  const pixels = new Uint8Array(width * height * channels);
  for (let pixel = 0; pixel < width * height; pixel++) {
    const rgb = data.subarray(4 * pixel, 4 * pixel + 3);
    if (channels === 3) pixels.set(rgb, 3 * pixel);
    else pixels[pixel] = Math.round(0.299 * rgb[0] + 0.587 * rgb[1] + 0.114 * rgb[2]);
  }
  const [smallWidth, smallHeight] = fit(width, height, THUMBNAIL_SIDE);
  return { width, height, pixels, thumbnail: draw(canvas, smallWidth, smallHeight).toDataURL("image/jpeg") };
}
