"""Remember which rows a model has learned, so that a job which continues that model is not scored on them.

A row's side usually follows from its hash alone. With few speakers or rows it also depends on the other rows, so a
withdrawal or a new collection can move a learned row among the held-out ones. The earlier job's sides prevent that.

A hash confirms a guess of its row. The file therefore lies only beside the models that a host keeps for itself.
"""

from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from hydra_node.datasets.errors import InvalidDataError
from hydra_node.system import filesystem

if TYPE_CHECKING:  # the records of jobs have a `Sides`, and quick commands read those
    import numpy as np
    from numpy.typing import NDArray

SIDES_FILE = "sides.msgpack"
_KEY, _KEY_BYTES = "<u8", 8


class Sides(msgspec.Struct, frozen=True):
    """The 64-bit hashes of the rows that a model has `learned` in all of its jobs, and that the last one `held_out`."""

    learned: bytes = b""
    held_out: bytes = b""

    def __post_init__(self) -> None:
        if len(self.learned) % _KEY_BYTES or len(self.held_out) % _KEY_BYTES:
            raise ValueError("a hash is cut off")

    def is_learned(self, rows: NDArray[np.uint64]) -> NDArray[np.bool_]:
        """Mark the hashes among `rows` that the model has been trained on."""
        import numpy as np

        return np.isin(rows, np.frombuffer(self.learned, _KEY))

    def is_held_out(self, rows: NDArray[np.uint64]) -> NDArray[np.bool_]:
        """Mark the hashes among `rows` on which the model's last job was scored."""
        import numpy as np

        return np.isin(rows, np.frombuffer(self.held_out, _KEY))

    def after(self, trained: NDArray[np.uint64], held_out: NDArray[np.uint64]) -> Sides:
        """Return the model's sides after one more job, given the hashes of that job's rows."""
        import numpy as np

        learned = np.union1d(np.frombuffer(self.learned, _KEY), trained)
        return Sides(learned.astype(_KEY).tobytes(), np.setdiff1d(held_out, learned).astype(_KEY).tobytes())

    def save(self, folder: Path) -> None:
        """Write the sides into a model's folder, atomically."""
        filesystem.write_private(folder / SIDES_FILE, msgspec.msgpack.encode(self))


def load_sides(folder: Path) -> Sides:
    """Return the sides in a model's folder, which are empty if it has none. Raises InvalidDataError on damage."""
    file = folder / SIDES_FILE
    try:
        return msgspec.msgpack.decode(file.read_bytes(), type=Sides)
    except FileNotFoundError:
        return Sides()
    except (msgspec.DecodeError, RecursionError) as error:
        remedy = "delete that file, and score the next model on a test set"
        raise InvalidDataError(f"cannot read {file}: {error}", remedy=remedy) from error
