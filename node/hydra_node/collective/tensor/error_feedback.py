"""Error feedback: a contribution's quantization error is added to the next one (Seide et al. 2014)."""

import numpy as np

from hydra_node.collective.tensor.buffer_pool import BufferPool
from hydra_node.collective.tensor.codec import Codec, Fp32
from hydra_node.collective.tensor.piece import Piece, measure
from hydra_node.collective.tensor.vectors import Vector


class ErrorFeedback:
    """One member's quantization residual.

    It is updated only when a committed step includes the contribution, because excluded samples are retried.
    """

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self._buffers = BufferPool()
        self._residual: Vector | None = None
        self._pending_residual: Vector | None = None

    def quantize(self, vector: Vector, samples: int) -> Piece:
        """Quantize `vector` plus the residual. With zero samples the vector has no weight, so the residual is kept."""
        if isinstance(self._codec, Fp32):
            return measure(vector, len(vector))
        sent, residual = self._buffers.take(len(vector)), self._buffers.take(len(vector))
        previous = self._residual
        error = previous if samples and previous is not None and len(previous) == len(vector) else None

        def fill(chunk: Vector, at: int) -> None:
            span = slice(at, at + len(chunk))
            if error is None:
                chunk[:] = vector[span]
            else:
                np.add(vector[span], error[span], out=chunk)
            residual[span] = chunk
            self._codec.round(chunk, None)
            residual[span] -= chunk

        piece = measure(sent, len(sent), fill)
        self._pending_residual = residual if samples else self._residual
        return piece

    def commit(self, *, included: bool) -> None:
        """Update the residual if the committed step included the last contribution."""
        if included:
            self._residual = self._pending_residual
