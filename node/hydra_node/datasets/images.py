"""Decoding and resizing of untrusted images."""

import io
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import pi_heif
from numpy.typing import NDArray
from PIL import Image, ImageOps, UnidentifiedImageError

from hydra_node.datasets.errors import InvalidDataError

MAX_PIXELS = 120_000_000
SUFFIXES = (".jpg", ".jpeg", ".jfif", ".png", ".bmp", ".gif", ".webp", ".tif", ".tiff", ".heic", ".heif", ".avif",
            ".mpo", ".ppm", ".pgm")  # fmt: skip
# An allowlist, because some Pillow plugins (EPS) run external programs.
_FORMATS = ("JPEG", "PNG", "BMP", "GIF", "WEBP", "TIFF", "PPM", "AVIF", "HEIF")

pi_heif.register_heif_opener()


def decode(data: bytes) -> Image.Image:
    """Decode an image file to upright 8-bit RGB, with transparency composited on white.

    Only the first page or frame is decoded; `info["pages"]` is their number.

    Raises:
        InvalidDataError: The file is corrupt, has an unsupported format, or has more than `MAX_PIXELS` pixels.
    """
    with open_lazily(data) as opened:
        image = opened
        # The further frames of a camera's MPO file are previews and depth maps.
        pages = 1 if image.format == "MPO" else getattr(image, "n_frames", 1)
        ImageOps.exif_transpose(image, in_place=True)
        if image.mode[0] in "IF":
            image = _to_8_bit(image)
        if image.has_transparency_data:
            image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
        image.info["pages"] = pages
        return image.convert("RGB")


@contextmanager
def open_lazily(data: bytes) -> Iterator[Image.Image]:
    """Open an untrusted image file, and yield it before its pixels are decoded, such as to read its metadata.

    Raises:
        InvalidDataError: The format is unsupported, the image has too many pixels, or reading it fails in the block.
    """
    try:
        image = Image.open(io.BytesIO(data), formats=_FORMATS)
        if image.width * image.height > MAX_PIXELS:
            raise ValueError(f"{image.width} x {image.height} exceeds {MAX_PIXELS:,} pixels")
        yield image
    except UnidentifiedImageError as error:
        raise InvalidDataError("not an image", expected=", ".join(_FORMATS)) from error
    except MemoryError:
        raise
    except Exception as error:  # decoders raise many exception types on corrupt input
        raise InvalidDataError(f"unreadable image ({error})") from error


def _to_8_bit(image: Image.Image) -> Image.Image:
    """Rescale 16-bit or floating-point pixels, which `Image.convert` would clip."""
    pixels = np.asarray(image, np.float32)
    peak = 1 if image.mode == "F" else 65535
    if not 0 <= pixels.min() <= pixels.max() <= peak:
        raise ValueError(f"pixel values are outside 0..{peak}")
    return Image.fromarray(np.rint(pixels * 255 / peak).astype(np.uint8))


def to_pixels(image: Image.Image, shape: Sequence[int]) -> NDArray[np.uint8]:
    """Resize a decoded image to `(height, width, 3)`, or to `(height, width)` in grayscale."""
    resized = image.resize((shape[1], shape[0]), Image.Resampling.BILINEAR)
    return np.asarray(resized.convert("L") if len(shape) == 2 else resized)


def shrink(image: Image.Image, shape: Sequence[int]) -> NDArray[np.uint8]:
    """Return an image's pixels, scaled down if need be so that no side exceeds the longer side of `shape`.

    The aspect ratio is kept. The result is grayscale if `shape` is `(height, width)`, and otherwise RGB.
    """
    limit = max(shape[:2])
    longest = max(*image.size, limit)
    height, width = (max(1, side * limit // longest) for side in (image.height, image.width))
    return to_pixels(image, (height, width, *shape[2:]))


def encode(pixels: NDArray[np.uint8]) -> bytes:
    """Encode `(height, width)` or `(height, width, 3)` pixels losslessly as PNG."""
    file = io.BytesIO()
    Image.fromarray(pixels).save(file, "PNG", compress_level=1)
    return file.getvalue()
