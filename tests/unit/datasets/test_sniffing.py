"""A file from `ipfs add` has no name, so its format is detected from its content."""

import gzip
import io
from pathlib import Path

import numpy as np
import pytest

from hydra_node.datasets.readers.formats import guess_suffix

np.savez(ARRAYS := io.BytesIO(), X=np.zeros(2))
CONTENTS = {
    ".csv": b'text,label\n"one, two",a\n"three\nfour",b\n',
    ".csv.gz": gzip.compress(b"a\tb\n1\t2\n"),
    ".json": b'\xef\xbb\xbf{"text": "a"}\n{"text": "b"}\n',
    ".npz": ARRAYS.getvalue(),
    ".parquet": b"PAR1\x00",
    ".txt": b"To be, or not to be,\nthat is the question\n",
}


@pytest.mark.parametrize("suffix", CONTENTS)
def test_format_is_detected(tmp_path: Path, suffix: str) -> None:
    (tmp_path / "file").write_bytes(CONTENTS[suffix])
    assert guess_suffix(tmp_path / "file") == suffix
