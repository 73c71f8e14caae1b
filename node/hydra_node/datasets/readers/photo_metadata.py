"""Remove from an image file where, when and by whom it was taken, without changing the pixels that training reads.

Of JPEG and PNG files, `photo_containers` keeps only what is needed to show them. WebP, TIFF, HEIF and AVIF wrap the
same two kinds of metadata, EXIF and XMP, and so do the previews and further frames inside them. Overwriting those where
they stand moves no other byte, so no further container has to be understood. If that leaves something, or changes the
picture, the pixels are encoded again as PNG, which is lossless.
"""

import re
import struct
from collections.abc import Iterator
from contextlib import suppress
from itertools import takewhile

import numpy as np
from PIL import ExifTags

from hydra_node.datasets import images
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers.parsing import photo_containers

_TIFF_HEADERS = {"<": re.compile(rb"II\*\0"), ">": re.compile(rb"MM\0\*")}
_ENTRY = "HHII"  # of a directory: tag, type, count, and the value or its offset
_ENTRY_BYTES = 12
_COUNT_BYTES = 2
_OFFSET_BYTES = 4
_OFFSET_TYPES = (4, 13)
_TYPE_BYTES = {3: 2, 4: 4, 5: 8, 8: 2, 9: 4, 10: 8, 11: 4, 12: 8}  # all others have one
_TEXT_TYPES = (2, 129)  # ASCII and UTF-8
# The directories that go whole, each with its highest tag.
_LAST_TAGS: dict[int, int] = {ExifTags.IFD.GPSInfo: max(ExifTags.GPS), ExifTags.IFD.Exif: 0xFFFF}
_CAMERA_TAGS = (ExifTags.Base.Make, ExifTags.Base.Model)  # without which a raw file cannot be developed
# XMP, IPTC, Photoshop's resources, five fields of Windows Explorer, and the maker's notes in a DNG file.
_BINARY_TAGS = (0x02BC, 0x83BB, 0x8649, *range(0x9C9B, 0x9CA0), 0xC634)
_MAX_DIRECTORIES = 4096
_MAX_ENTRIES = 512
_TOO_MUCH = "the image has too much metadata to search for a GPS position and names"
_MAX_ERASED_SHARE = 4  # of the file's size, since entries may all name the same bytes

_XMP_NAME = rb"[\w-]{1,32}+:(?:G(?:PS|ps)\w{0,32}+|\w{0,32}(?:Lat|Long|Longt)itude)"  # some drones misspell it
_XMP_ATTRIBUTE = rb"""\s%b\s*+=\s*+(?:"[^"<]*+"|'[^'<]*+')""" % _XMP_NAME
_XMP_ELEMENT = rb"<(%b)[^<>]*+>[^<]*+</\1>" % _XMP_NAME
_XMP_POSITION = re.compile(_XMP_ATTRIBUTE + b"|" + _XMP_ELEMENT)
_XMP_START, _XMP_ENDS = b"<rdf:Description", (b"</rdf:Description>", b"/>")
_XMP_TEXT = re.compile(_XMP_START + rb"(?:(?!</rdf:RDF>)[\t\n\r -\xff])*+")
_XMP_ORIENTATION = re.compile(rb'tiff:Orientation(?:="|>)(\d)')
_VIDEO_POSITION = re.compile(rb"\xa9xyz.{4}([-+][-+.\d]{6,40}/)", re.DOTALL)  # a motion photo ends with a video
_EMPTY_XMP = re.compile(rb'<rdf:Description\s*(tiff:Orientation="\d")?\s*/>')


def remove(file: bytes) -> bytes:
    """Return an image file without its position, time, names, serial numbers and comments, or unchanged if it has none.

    Raises:
        ValueError: The file has too much metadata to search.
    """
    try:
        orientation = _orientation(file)
        if file.startswith((photo_containers.JPEG_SIGNATURE, photo_containers.PNG_SIGNATURE)):
            is_png = file.startswith(photo_containers.PNG_SIGNATURE)
            cleaned = (photo_containers.bare_png if is_png else photo_containers.bare_jpeg)(file, orientation)
            is_right = cleaned == file or _orientation(cleaned) == orientation
        else:
            cleaned = _without_xmp(_overwrite(file))
            is_right = _is_anonymous(cleaned) and (cleaned == file or _look_alike(cleaned, file))
        # A rare layout such as BigTIFF keeps its pixels as training reads them.
        return cleaned if is_right else images.encode(np.asarray(images.decode(file)))
    except InvalidDataError:
        # A column that training does not use may hold any bytes, even RDF that is no metadata.
        return _without_xmp(_overwrite(file)) if b"<x:xmpmeta" in file else _overwrite(file)


def _orientation(file: bytes) -> int:
    with images.open_lazily(file) as image:
        orientation = image.getexif().get(ExifTags.Base.Orientation, 1)
    return int(orientation) if orientation in range(1, 9) else 1


def _is_anonymous(file: bytes) -> bool:
    """Return whether a file can be opened, and shows none of the metadata that has to go."""
    with suppress(InvalidDataError), images.open_lazily(file) as image:
        tags = (_is_personal(tag, isinstance(value, str)) for tag, value in image.getexif().items())
        xmp = _EMPTY_XMP.sub(b"", image.info.get("xmp") or b"")
        return not (any(tags) or _XMP_START in xmp or image.info.get("comment"))
    return False


def _is_personal(tag: int, is_text: bool) -> bool:
    """Return whether an entry of a page's own EXIF directory has to go. No text there is needed to show the page."""
    return tag in _LAST_TAGS or tag in _BINARY_TAGS or (is_text and tag not in _CAMERA_TAGS)


def _look_alike(cleaned: bytes, original: bytes) -> bool:
    """Return whether two files have the same pixels. Editors leave stale offsets, which may point at those."""
    with suppress(InvalidDataError):
        return bool(np.array_equal(np.asarray(images.decode(cleaned)), np.asarray(images.decode(original))))
    return False


def _overwrite(file: bytes) -> bytes:
    data = bytearray(file)
    erased = 0
    for count, (order, base, start) in enumerate(_directories(file), 1):
        for place, size in _unlink_personal(data, order, base, start):
            erased += _erase(data, place, size)
            if erased > _MAX_ERASED_SHARE * len(file):
                raise ValueError(_TOO_MUCH)
        if count > _MAX_DIRECTORIES:
            raise ValueError(_TOO_MUCH)
    spans = [match.span(1) for match in _VIDEO_POSITION.finditer(file)]
    if b"itude" in file:  # far quicker than the search
        spans += [match.span() for match in _XMP_POSITION.finditer(file)]
    for start, end in spans:
        data[start:end] = b" " * (end - start)
    return bytes(data)


def _without_xmp(file: bytes) -> bytes:
    return _XMP_TEXT.sub(lambda match: _emptied(match[0]), file)


def _emptied(text: bytes) -> bytes:
    """Return a text that begins with XMP's descriptions, with an empty one in their place. An orientation stays."""
    end = max((text.rfind(each) + len(each) for each in _XMP_ENDS if each in text), default=0)
    turned = _XMP_ORIENTATION.search(text, 0, end)
    empty = _XMP_START + (b' tiff:Orientation="%b"' % turned[1] if turned else b"") + b"/>"
    return empty.ljust(end) + text[end:] if len(empty) <= end else text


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


def _unlink_personal(data: bytearray, order: str, base: int, start: int) -> list[tuple[int, int]]:
    """Take the personal entries out of the directory at `start`, and return the start and size of all they refer to."""
    entries = _entries(data, order, start)
    personal = [each for each in entries if _is_personal(each[0], each[1] in _TEXT_TYPES)]
    if not personal:
        return []
    spans = _values(personal, base)
    for tag, kind, count, offset in personal:
        if tag in _LAST_TAGS and kind in _OFFSET_TYPES and count == 1:
            # Editors leave stale offsets, at which there may be anything.
            inner = _up_to(_LAST_TAGS[tag], _entries(data, order, base + offset))
            spans += [*_values(inner, base), (base + offset + _COUNT_BYTES, len(inner) * _ENTRY_BYTES)]
    kept = [struct.pack(order + _ENTRY, *each) for each in entries if each not in personal]
    link = start + _COUNT_BYTES + len(entries) * _ENTRY_BYTES
    end = min(link + _OFFSET_BYTES, len(data))
    directory = struct.pack(order + "H", len(kept)) + b"".join(kept) + data[link:end]
    data[start:end] = directory.ljust(end - start, b"\0")
    return spans


def _up_to(last_tag: int, entries: list[tuple[int, ...]]) -> list[tuple[int, ...]]:
    return list(takewhile(lambda each: each[0] <= last_tag, entries))


def _values(entries: list[tuple[int, ...]], base: int) -> list[tuple[int, int]]:
    """Return the start and size of each value that is too large to stand in its entry."""
    spans = ((base + offset, count * _TYPE_BYTES.get(kind, 1)) for _, kind, count, offset in entries)
    return [(start, size) for start, size in spans if size > _OFFSET_BYTES]


def _erase(data: bytearray, start: int, size: int) -> int:
    """Overwrite a span with zeros, and return its size. One that leaves the file is no value, and stays."""
    if start + size > len(data):
        return 0
    data[start : start + size] = bytes(size)
    return size
