"""Error feedback: what a codec took from a contribution is added to the next one (Seide et al. 2014)."""

import numpy as np

from hydra_node.collective.tensor.buffer_pool import Buffers
from hydra_node.collective.tensor.codec import Codec, Fp32
from hydra_node.collective.tensor.piece import Piece, measure
from hydra_node.collective.tensor.vectors import Vector


class Feedback:
    """One member's rounding errors. They change only with steps that its contribution was counted in.

    If a step goes on without it, its samples are trained on again, and the errors are what they were before.
    """

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self._buffers = Buffers()
        self._error: Vector | None = None
        self._next: Vector | None = None

    def rounded(self, vector: Vector, samples: int) -> Piece:
        """What to send for `vector`; without samples it has no weight, so the errors wait."""
        if isinstance(self._codec, Fp32):
            return measure(vector, len(vector))
        sent, lost = self._buffers.take(len(vector)), self._buffers.take(len(vector))
        error = self._error if samples and self._error is not None and len(self._error) == len(vector) else None

        def fill(chunk: Vector, at: int) -> None:
            place = slice(at, at + len(chunk))
            if error is None:
                chunk[:] = vector[place]
            else:
                np.add(vector[place], error[place], out=chunk)
            lost[place] = chunk
            self._codec.round(chunk, None)
            lost[place] -= chunk

        piece = measure(sent, len(sent), fill)
        self._next = lost if samples else self._error
        return piece

    def settle(self, *, counted: bool) -> None:
        """A step was committed, with what was sent last or without it."""
        if counted:
            self._error = self._next
