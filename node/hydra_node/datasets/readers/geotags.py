"""Remove the GPS position from an image file without changing the pixels that training reads.

JPEG, WebP, TIFF, HEIF and AVIF wrap the same two kinds of metadata, EXIF and XMP, and so do the previews and further
frames inside them. Overwriting a position where it stands moves no other byte, so no container has to be understood.
PNG compresses its metadata and has checksums, so a PNG file with a position is encoded again, which is lossless.
"""

import re
import struct
from collections.abc import Iterator
from contextlib import suppress

import numpy as np
from PIL import ExifTags

from hydra_node.datasets import images
from hydra_node.datasets.errors import InvalidDataError

_TIFF_HEADERS = {"<": re.compile(rb"II\*\0"), ">": re.compile(rb"MM\0\*")}
_ENTRY = "HHII"  # of a directory: tag, type, count, and the value or its offset
_ENTRY_BYTES = 12
_COUNT_BYTES = 2
_OFFSET_BYTES = 4
_OFFSET_TYPES = (4, 13)
_TYPE_BYTES = {3: 2, 4: 4, 5: 8, 8: 2, 9: 4, 10: 8, 11: 4, 12: 8}  # all others have one
_LAST_GPS_TAG = max(ExifTags.GPS)
_MAX_DIRECTORIES = 4096
_MAX_ENTRIES = 512
_MAX_VALUE_BYTES = 4096

_XMP_NAME = rb"[\w-]{1,32}+:(?:G(?:PS|ps)\w{0,32}+|\w{0,32}(?:Lat|Long|Longt)itude)"  # some drones misspell it
_XMP_ATTRIBUTE = rb"""\s%b\s*+=\s*+(?:"[^"<]*+"|'[^'<]*+')""" % _XMP_NAME
_XMP_ELEMENT = rb"<(%b)[^<>]*+>[^<]*+</\1>" % _XMP_NAME
_XMP_POSITION = re.compile(_XMP_ATTRIBUTE + b"|" + _XMP_ELEMENT)
_VIDEO_POSITION = re.compile(rb"\xa9xyz.{4}([-+][-+.\d]{6,40}/)", re.DOTALL)  # a motion photo ends with a video
_MENTION = re.compile(r"GPS\w{0,4}L(at|ong)itude", re.IGNORECASE)

_PNG_SIGNATURE = b"\x89PNG\r\n\x1a\n"
_RAW_PROFILES = ("raw profile type exif", "raw profile type app1", "raw profile type xmp")


def remove(file: bytes) -> bytes:
    """Return an image file without the GPS position in its metadata, or unchanged if it has none.

    Raises:
        ValueError: The file has too much metadata to search.
    """
    try:
        cleaned = file if file.startswith(_PNG_SIGNATURE) else _overwrite(file)
        if _shows_position(cleaned):
            # A PNG file, or a rare layout such as BigTIFF. Its pixels are kept as training reads them.
            return images.encode(np.asarray(images.decode(file)))
    except InvalidDataError:
        return _overwrite(file)  # a column that training does not use may hold any bytes
    return cleaned


def _shows_position(file: bytes) -> bool:
    with images.open_lazily(file) as image:
        if image.format == "PNG":
            image.load()  # metadata may follow the pixels
        # ImageMagick writes EXIF and XMP as hexadecimal "raw profiles".
        has_raw_profile = any(str(key).lower() in _RAW_PROFILES for key in image.info)
        return has_raw_profile or ExifTags.IFD.GPSInfo in image.getexif() or bool(_MENTION.search(str(image.info)))


def _overwrite(file: bytes) -> bytes:
    data = bytearray(file)
    for count, (order, base, start) in enumerate(_directories(file), 1):
        if count > _MAX_DIRECTORIES:
            raise ValueError("the image has too much metadata to search for a GPS position")
        _unlink_position(data, order, base, start)
    spans = [match.span(1) for match in _VIDEO_POSITION.finditer(file)]
    if b"itude" in file:  # far quicker than the search
        spans += [match.span() for match in _XMP_POSITION.finditer(file)]
    for start, end in spans:
        data[start:end] = b" " * (end - start)
    return bytes(data)


def _directories(file: bytes) -> Iterator[tuple[str, int, int]]:
    """Yield the byte order, the base of offsets and the start of each page's EXIF directory, wherever it is."""
    for order, header in _TIFF_HEADERS.items():
        for match in header.finditer(file):
            base, link = match.span()
            seen = {0}
            with suppress(struct.error):  # pixels that resemble a header point outside the file
                while (offset := struct.unpack_from(order + "I", file, link)[0]) not in seen:
                    seen.add(offset)
                    (count,) = struct.unpack_from(order + "H", file, base + offset)
                    yield order, base, base + offset
                    link = base + offset + _COUNT_BYTES + count * _ENTRY_BYTES


def _entries(data: bytearray, order: str, start: int) -> list[tuple[int, ...]]:
    """Return the entries of a directory, as far as they are inside the file."""
    first = start + _COUNT_BYTES
    if first > len(data):
        return []
    (count,) = struct.unpack_from(order + "H", data, start)
    count = min(count, _MAX_ENTRIES, (len(data) - first) // _ENTRY_BYTES)
    return list(struct.iter_unpack(order + _ENTRY, data[first : first + count * _ENTRY_BYTES]))


def _unlink_position(data: bytearray, order: str, base: int, start: int) -> None:
    """Erase the GPS directory that the directory at `start` refers to, and the entry that refers to it."""
    entries = _entries(data, order, start)
    first = start + _COUNT_BYTES
    end = first + len(entries) * _ENTRY_BYTES + _OFFSET_BYTES
    for index, (tag, kind, count, offset) in enumerate(entries):
        if tag == ExifTags.IFD.GPSInfo and kind in _OFFSET_TYPES and count == 1:
            _erase_directory(data, order, base, base + offset)
            place = first + index * _ENTRY_BYTES
            data[place:end] = data[place + _ENTRY_BYTES : end] + bytes(_ENTRY_BYTES)
            struct.pack_into(order + "H", data, start, len(entries) - 1)
            return


def _erase_directory(data: bytearray, order: str, base: int, start: int) -> None:
    for index, (tag, kind, count, offset) in enumerate(_entries(data, order, start)):
        if tag > _LAST_GPS_TAG:
            return  # editors leave stale offsets, which may point at the pixels
        size = count * _TYPE_BYTES.get(kind, 1)
        if _OFFSET_BYTES < size <= _MAX_VALUE_BYTES:
            _erase(data, base + offset, size)
        _erase(data, start + _COUNT_BYTES + index * _ENTRY_BYTES, _ENTRY_BYTES)


def _erase(data: bytearray, start: int, size: int) -> None:
    place = slice(start, start + size)
    data[place] = bytes(len(data[place]))
