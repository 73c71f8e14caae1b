"""Find the format of a file that has no name, and so no suffix, as `ipfs add` stores it."""

import csv
import io
import zipfile
from itertools import islice
from pathlib import Path

from hydra_node.datasets.readers.parsing.archives import CODECS, explain_read_errors
from hydra_node.system import terminal

_HEAD_BYTES = 1 << 20
_COMPRESSED = {b"\x1f\x8b": ".gz", b"BZh9": ".bz2", b"\xfd7zXZ": ".xz"}
_SAMPLE_ROWS = 20


def guess_suffix(path: Path) -> str:
    """Return the suffix, such as ".csv.gz", that fits a file's content. Raises InvalidDataError."""
    with explain_read_errors(path.name):
        with path.open("rb") as file:
            head = file.read(_HEAD_BYTES)
        if head.startswith(b"PK\x03\x04"):
            with zipfile.ZipFile(path) as archive:
                if "xl/workbook.xml" in archive.namelist():
                    return ".xlsx"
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
    text = head.decode(terminal.encoding_of(head, ""), errors="replace").lstrip()
    if text.startswith("{") and text.partition("\n")[0].rstrip().endswith("}"):
        return ".jsonl"
    if text.startswith("{") or (text.startswith("[") and text[1:].lstrip().startswith("{")):
        return ".json"
    for delimiter in ",\t;|":
        rows = filter(None, csv.reader(io.StringIO(text[: csv.field_size_limit()], newline=""), delimiter=delimiter))
        first = list(islice(rows, _SAMPLE_ROWS))
        widths = {len(row) for row in first[:-1] or first}  # the last row may be cut off
        if len(widths) == 1 and widths != {1}:
            return ".csv"
    return ".txt"
