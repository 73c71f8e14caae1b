"""Vectors on disk by their digests, so that memory does not grow with the steps of a job."""

from __future__ import annotations

import tempfile
import threading
from types import TracebackType
from typing import Self

from hydra_node.collective.tensor import vectors
from hydra_node.collective.tensor.vectors import Vector


class Spool:
    """Vectors of `size` numbers in a file without a name, which ends with this object or its process.

    One digest is stored once. The file lies where temporary files do (TMPDIR). Several threads may use one.
    """

    def __init__(self, size: int) -> None:
        self.width = vectors.DTYPE.itemsize * size
        self._file = tempfile.TemporaryFile()  # noqa: SIM115  closed where this object's context ends
        self._places: dict[bytes, int] = {}
        self._lock = threading.Lock()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._file.close()

    def __contains__(self, digest: bytes) -> bool:
        return digest in self._places

    def add(self, data: bytes) -> tuple[bytes, ...]:
        """Keeps the vectors that lie one after the other in `data`; their digests. A rest is left out."""
        found = []
        for start in range(0, len(data) - self.width + 1, self.width):
            part = memoryview(data)[start : start + self.width]
            found.append(digest := vectors.vector_digest(vectors.from_bytes(part)))
            with self._lock:
                if digest not in self._places:
                    place = len(self._places) * self.width
                    self._file.seek(place)
                    self._file.write(part)
                    self._places[digest] = place
        return tuple(found)

    def get(self, digest: bytes) -> Vector:
        """The vector with this digest, which must be here."""
        with self._lock:
            self._file.seek(self._places[digest])
            data = self._file.read(self.width)
        return vectors.from_bytes(data)
