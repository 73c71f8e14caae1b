"""Tell from its structure whether a recording's file has lost its end, as after an interrupted copy or download.

FFmpeg decodes such a file up to the cut without any error, and does not say which size the header has declared. The
clip would then be paired with a transcript whose last words it lacks. A file that was written as a stream declares no
size, and counts as whole.
"""

import io
import re
from typing import BinaryIO

TOLERANCE_SECONDS = 0.15
"""How much sound may be missing, because of rounded times, miscounted headers and the padding that encoders add."""

_MAX_CHUNKS = 10_000
_SPHERE_HEADER_BYTES = 1024  # the usual size, and the least
_UNKNOWN_WAV_SIZE = 0x7FFF0000  # and above. SoX, GStreamer, arecord and FFmpeg each write another such number.
_MP4_BOXES = (b"ftyp", b"wide", b"free", b"moov", b"moof", b"mdat")
_OGG_PAGE_BYTES = 27 + 255 + 255 * 255


def ends_early(file: BinaryIO) -> bool:
    """Return whether a WAV, SPHERE, MP4, Ogg or Matroska file ends before the data that it has announced."""
    size = file.seek(0, io.SEEK_END)
    start = _read(file, 0, 12)
    if start[:4] in (b"RIFF", b"RF64") and start[8:] == b"WAVE":
        return _wav_ends_early(file, size)
    if start.startswith(b"NIST_1A"):
        return _sphere_ends_early(file, size)
    if start[4:8] in _MP4_BOXES:
        return _mp4_ends_early(file, size)
    if start[:4] == b"OggS":
        return _ogg_ends_early(file, size)
    return start[:4] == b"\x1aE\xdf\xa3" and _matroska_ends_early(file, size)


def mp3_states_length(file: BinaryIO) -> bool:
    """Return whether an MP3 file's first frame counts its frames. Otherwise, FFmpeg only estimates the duration."""
    tag = _read(file, 0, 10)
    tag_bytes = 10 + sum(byte << 7 * place for place, byte in enumerate(tag[:5:-1])) if tag[:3] == b"ID3" else 0
    frame = _read(file, tag_bytes, 64)
    for mark in (b"Xing", b"Info"):
        fields = frame.partition(mark)[2]
        if len(fields) >= 8:
            return bool(fields[3] & 1) and any(fields[4:8])
    return b"VBRI" in frame


def _sphere_ends_early(file: BinaryIO, size: int) -> bool:
    header = _read(file, 0, _SPHERE_HEADER_BYTES)
    fields = {name: int(value) for name, value in re.findall(rb"(\w+) -i (\d{1,18})", header)}
    if b"embedded-" in header:  # compressed, and so of any size
        return False
    frame_bytes = fields.get(b"channel_count", 1) * fields.get(b"sample_n_bytes", 1)
    samples = fields.get(b"sample_count", 0) - TOLERANCE_SECONDS * fields.get(b"sample_rate", 0)
    return _SPHERE_HEADER_BYTES + samples * frame_bytes > size


def _wav_ends_early(file: BinaryIO, size: int) -> bool:
    position, bytes_per_second, long_size = 12, 0, 0
    for _ in range(_MAX_CHUNKS):
        chunk = _read(file, position, 24)
        name, length = chunk[:4], int.from_bytes(chunk[4:8], "little")
        if name == b"fmt ":
            bytes_per_second = int.from_bytes(chunk[16:20], "little")
        elif name == b"ds64":  # where RF64 has the size of its data
            long_size = int.from_bytes(chunk[16:24], "little", signed=True)
        elif name == b"data":
            declared = long_size if length >= _UNKNOWN_WAV_SIZE else length
            return position + 8 + declared - size > TOLERANCE_SECONDS * bytes_per_second
        elif not name:
            break
        position += 8 + length + length % 2
    return False


def _mp4_ends_early(file: BinaryIO, size: int) -> bool:
    position = 0
    for _ in range(_MAX_CHUNKS):
        box = _read(file, position, 16)
        length = int.from_bytes(box[:4])
        if length == 1:
            length = int.from_bytes(box[8:])
        if length < 8:  # zero means "up to the end"
            break
        position += length
        if position >= size:
            # Phones append data of their own, which is no box.
            return position > size and box[4:8] in _MP4_BOXES
    return False


def _ogg_ends_early(file: BinaryIO, size: int) -> bool:
    """Return whether the last page is incomplete. The flag for a last page proves nothing, since recorders omit it."""
    _, mark, page = _read(file, max(0, size - _OGG_PAGE_BYTES), _OGG_PAGE_BYTES).rpartition(b"OggS\0")
    if len(page) < 22:
        return bool(mark)
    segments = page[21]
    return bool(mark) and len(page) < 22 + segments + sum(page[22 : 22 + segments])


def _matroska_ends_early(file: BinaryIO, size: int) -> bool:
    """Return whether the segment is incomplete. A browser writes its size as unknown, with all bits set."""
    header, _, segment = _read(file, 0, 256).partition(b"\x18S\x80g")
    width = 9 - segment[0].bit_length() if segment else 0
    unknown = (1 << 7 * width) - 1
    length = int.from_bytes(segment[:width]) & unknown
    return length != unknown and len(header) + 4 + width + length > size


def _read(file: BinaryIO, position: int, count: int) -> bytes:
    file.seek(position)
    return file.read(count)
