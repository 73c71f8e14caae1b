"""Keep of a JPEG or PNG file only the parts that say what it looks like. No pixel is encoded again.

Cameras and editors have many places for names and serial numbers. So the parts to keep are listed, and not those to go.
"""

import re
import struct
import zlib

JPEG_SIGNATURE = b"\xff\xd8\xff"
PNG_SIGNATURE = b"\x89PNG\r\n\x1a\n"

# Within compressed pixels, 0xff is followed only by 0 or by a restart marker.
_JPEG_MARKER = re.compile(rb"\xff[^\0\x01\xd0-\xd8\xff]")
_END_OF_IMAGE, _COMMENT = 0xD9, 0xFE
_APPLICATION_SEGMENTS = range(0xE0, 0xF0)
_KEPT_SEGMENTS = (b"JFIF\0", b"ICC_PROFILE\0", b"MPF\0", b"Adobe")  # resolution, colors, and where further frames are
_EXIF_SEGMENT, _EXIF_PREFIX = 0xE1, b"Exif\0\0"
_NEXT_FRAME = re.compile(rb"\0*+" + JPEG_SIGNATURE)

_KEPT_CHUNKS = (b"IHDR", b"PLTE", b"IDAT", b"IEND", b"tRNS", b"gAMA", b"cHRM", b"sRGB", b"iCCP", b"cICP", b"sBIT",
                b"bKGD", b"pHYs", b"acTL", b"fcTL", b"fdAT")  # fmt: skip
_CHUNK_FRAME_BYTES = 12  # its length, type and checksum


def bare_jpeg(file: bytes, orientation: int) -> bytes:
    """Return a JPEG file without metadata apart from its EXIF `orientation`, which is 1 for an upright photo.

    Metadata is overwritten with zeros, since a file with several frames records their offsets. Whatever follows the
    last frame, such as the video of a motion photo, is cut off.
    """
    data = bytearray(file)
    exif = _EXIF_PREFIX + _exif_of(orientation) if orientation != 1 else b""
    position = 0
    while marker := _JPEG_MARKER.search(file, position):
        kind, position = marker[0][1], marker.end()
        if kind == _END_OF_IMAGE:
            if not _NEXT_FRAME.match(file, position):
                return bytes(data[:position])
            continue
        start = position + 2
        position = min(position + int.from_bytes(file[position:start]), len(file))
        is_metadata = kind in _APPLICATION_SEGMENTS or kind == _COMMENT
        if is_metadata and start < position and not file.startswith(_KEPT_SEGMENTS, start):
            kept = b""
            if kind == _EXIF_SEGMENT and len(exif) <= position - start:
                kept, exif = exif, b""
            data[start:position] = kept.ljust(position - start, b"\0")
    return bytes(data)


def bare_png(file: bytes, orientation: int) -> bytes:
    """Return a PNG file without metadata apart from its EXIF `orientation`, which is 1 for an upright photo."""
    chunks, position, kind = [], len(PNG_SIGNATURE), b""
    while kind != b"IEND" and position + _CHUNK_FRAME_BYTES <= len(file):
        length, kind = struct.unpack_from(">I4s", file, position)
        end = position + _CHUNK_FRAME_BYTES + length
        if kind in _KEPT_CHUNKS:
            chunks.append(file[position:end])
        position = end
    if orientation != 1:
        exif = _exif_of(orientation)
        chunks.insert(1, len(exif).to_bytes(4) + b"eXIf" + exif + zlib.crc32(b"eXIf" + exif).to_bytes(4))
    return PNG_SIGNATURE + b"".join(chunks)


def _exif_of(orientation: int) -> bytes:
    """Return a TIFF header and a directory, whose one entry is the tag 0x112 with one short number."""
    return struct.pack(">4sIHHHIHxxI", b"MM\0*", 8, 1, 0x112, 3, 1, orientation, 0)
