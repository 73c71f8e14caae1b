"""Format detection for a file without a name, as `ipfs add` stores it."""

import csv
import zipfile
from pathlib import Path

from hydra_node.datasets.readers.archives import CODECS, reading

_HEAD_BYTES = 1 << 20
_COMPRESSED = {b"\x1f\x8b": ".gz", b"BZh": ".bz2", b"\xfd7zXZ": ".xz"}
_SAMPLE_ROWS = 20


def guess_suffix(path: Path) -> str:
    """Return the suffix, such as ".csv.gz", that fits a file's content. Raises InvalidDataError."""
    with reading(path.name):
        with path.open("rb") as file:
            head = file.read(_HEAD_BYTES)
        if head.startswith(b"PK\x03\x04"):
            with zipfile.ZipFile(path) as archive:
                return ".npz" if all(name.endswith(".npy") for name in archive.namelist()) else ".zip"
        for magic, suffix in _COMPRESSED.items():
            if head.startswith(magic):
                with CODECS[suffix](path) as file:
                    return _plain_suffix(file.read(_HEAD_BYTES)) + suffix
        return _plain_suffix(head)


def _plain_suffix(head: bytes) -> str:
    if head.startswith(b"PAR1"):
        return ".parquet"
    if head[257:262] == b"ustar":
        return ".tar"
    text = head.decode("utf-8-sig", errors="replace").lstrip()
    if text.startswith(("{", "[")):
        return ".json"
    for delimiter in ",\t;|":
        rows = filter(None, csv.reader(text.splitlines(), delimiter=delimiter))
        widths = {len(row) for _, row in zip(range(_SAMPLE_ROWS), rows, strict=False)}
        if len(widths) == 1 and widths != {1}:
            return ".csv"
    return ".txt"
