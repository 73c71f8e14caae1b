"""A folder of images as arrays: one subfolder a class, named by the class number, such as `3` or `3-cat`."""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import Image, UnidentifiedImageError

from hydra_node.storage.errors import UnreadableFileError

SUFFIXES = (".png", ".jpg", ".jpeg", ".bmp", ".gif", ".webp", ".tif", ".tiff")
_CLASS = re.compile(r"(\d{1,6})(?:[-_ ].*)?")
_GREY = ("1", "L", "LA", "I", "I;16")


def read_images(
    folder: Path, shape: Sequence[int] | None, max_bytes: int
) -> tuple[NDArray[np.uint8], NDArray[np.int64]]:
    """Pixels (n, height, width) for grey images or (n, height, width, 3) for coloured ones, and class numbers (n,).

    All images must have one size, that of `shape` if given, else of the first one; colours are converted to it. The
    order is that of the names. Raises UnreadableFileError, which names the image or folder at fault.
    """
    labelled = [(path, label) for part, label in _classes(folder) for path in _images_in(part)]
    pixels: NDArray[np.uint8] | None = None
    for number, (path, _label) in enumerate(labelled):
        image = _read(path, shape)
        if pixels is None:
            shape = image.shape
            if image.nbytes * len(labelled) > max_bytes:
                raise UnreadableFileError(
                    f"{folder} has {len(labelled)} images", expected=f"{max_bytes} bytes of pixels"
                )
            pixels = np.empty((len(labelled), *shape), np.uint8)
        pixels[number] = image
    if pixels is None:
        raise UnreadableFileError(
            f"{folder} holds no images", expected=f"{', '.join(SUFFIXES)} in a folder for each class"
        )
    return pixels, np.array([label for _path, label in labelled], dtype=np.int64)


def _classes(folder: Path) -> list[tuple[Path, int]]:
    found = []
    for part in sorted(path for path in folder.iterdir() if path.is_dir() and not path.name.startswith(".")):
        match = _CLASS.fullmatch(part.name)
        if match is None:
            raise UnreadableFileError(
                f"{part} is named after no class number", expected="such as 3 or 3-cat", remedy="rename it"
            )
        found.append((part, int(match[1])))
    return found


def _images_in(folder: Path) -> list[Path]:
    return sorted(
        path for path in folder.iterdir() if path.suffix.lower() in SUFFIXES and not path.name.startswith(".")
    )


def _read(path: Path, shape: Sequence[int] | None) -> NDArray[np.uint8]:
    try:
        with Image.open(path) as image:
            wanted = (image.height, image.width) if shape is None else tuple(shape[:2])
            if (image.height, image.width) != wanted:
                size = f"{image.width} x {image.height}"
                raise UnreadableFileError(
                    f"{path} is {size} pixels",
                    expected=f"{wanted[1]} x {wanted[0]}" if len(wanted) == 2 else "no image",
                )
            grey = image.mode in _GREY if shape is None else len(shape) == 2
            pixels: NDArray[Any] = np.asarray(image.convert("L" if grey else "RGB"))
    except (UnidentifiedImageError, Image.DecompressionBombError, OSError, SyntaxError, ValueError) as error:
        raise UnreadableFileError(
            f"{path} is no readable image ({type(error).__name__})", remedy="leave it out"
        ) from error
    if shape is not None and pixels.shape != tuple(shape):
        raise UnreadableFileError(f"{path} has pixels of shape {list(pixels.shape)}", expected=f"{list(shape)}")
    return pixels
