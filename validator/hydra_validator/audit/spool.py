"""An index of vectors by digest, which reads them on demand so that memory does not grow with the job."""

from collections.abc import Callable, Collection

from hydra_node.collective.tensor import vectors
from hydra_node.collective.tensor.vectors import Vector
from hydra_node.training.journal.journal import FILE_BYTES


class Spool:
    """The known vectors of `size` float32 elements, except those with an `ignored` digest."""

    def __init__(self, size: int, ignored: Collection[bytes] = ()) -> None:
        self.width = vectors.DTYPE.itemsize * size
        self.ignored = frozenset(ignored)
        self._places: dict[bytes, tuple[Callable[[], bytes], int]] = {}
        self._cache: dict[Callable[[], bytes], bytes] = {}

    def __contains__(self, digest: bytes) -> bool:
        return digest in self._places and digest not in self.ignored

    def add(self, data: bytes, reload: Callable[[], bytes] | None = None) -> None:
        """Index a file of concatenated vectors. `reload` reads it again; without one, `data` stays in memory."""
        for start in range(0, len(data) - self.width + 1, self.width):
            digest = vectors.vector_digest(vectors.from_bytes(memoryview(data)[start : start + self.width]))
            self._places.setdefault(digest, (reload or (lambda: data), start))

    def get(self, digest: bytes) -> Vector:
        """Return a known vector, read-only."""
        reload, start = self._places[digest]
        data = self._cache.get(reload) or reload()
        if len(data) <= FILE_BYTES:  # a small model's next vector is probably in the same file
            self._cache = {reload: data}
        return vectors.from_bytes(memoryview(data)[start : start + self.width])
