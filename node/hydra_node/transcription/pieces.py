"""Cut a stream of sound into pieces like the clips that a model was trained on."""

import math
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hydra_node.datasets import audio
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.models.exported.ctc_decoding import is_steady
from hydra_node.models.exported.recognizer import FRAME, RATE, find_pieces

Sound = NDArray[np.float32]

_BLOCK = 60 * RATE  # in which speech is told from noise, so that the threshold follows a change of loudness
_UNSETTLED = RATE  # a piece that ends this close to a block's end may go on


class Piece(NamedTuple):
    """Some `sound` that begins `offset` seconds into a recording, whose speech lasts from `start` to `end` there."""

    sound: Sound
    offset: float
    start: float
    end: float


@dataclass
class RecordingStream:
    """Decodes the recording in a `file` as far as that is possible, and notes how far that was.

    Attributes:
        seconds: How much has been decoded.
        stated_seconds: The length that the file states, or 0.
        error: What has ended the recording early.
    """

    file: Path
    seconds: float = 0
    stated_seconds: float = 0
    error: InvalidDataError | None = None

    def blocks(self) -> Iterator[Sound]:
        """Yield the sound from its beginning, in stretches of some seconds."""
        samples = 0
        try:
            with self.file.open("rb") as file, closing(audio.AudioFile(file)) as opened:
                self.stated_seconds = opened.stated_seconds()
                for block in opened.waveforms():
                    samples += len(block)
                    self.seconds = max(self.seconds, samples / RATE)
                    yield block
        except InvalidDataError as error:
            self.error = error
        except OSError as error:
            self.error = InvalidDataError(error.strerror or str(error))


class SoundWindow:
    """Reads stretches of a recording from its consecutive `blocks`. No stretch may begin before the previous one."""

    def __init__(self, blocks: Iterator[Sound]) -> None:
        self._blocks = blocks
        self._held: Sound = np.zeros(0, np.float32)
        self._end = 0

    @property
    def seconds(self) -> float:
        """How much of the recording has been decoded."""
        return self._end / RATE

    def read(self, start: int, end: int) -> Sound:
        """Return the samples from `start` to `end`, or fewer if the recording ends before."""
        while True:
            self._held = self._held[max(0, len(self._held) - (self._end - start)) :]
            if self._end >= end or (block := next(self._blocks, None)) is None:
                return self._held[: end - start]
            self._held = np.concatenate([self._held, block])
            self._end += len(block)


def cut(window: SoundWindow, lengths: dict[str, float], start: float = 0, end: float = math.inf) -> Iterator[Piece]:
    """Yield the pieces of speech between two times of a recording, given the `lengths` of a model's training clips."""
    position, last = round(start * RATE), round(min(end, 1e9) * RATE)
    while position < last and len(block := window.read(position, min(position + _BLOCK, last))):
        is_last = len(block) < _BLOCK or position + _BLOCK == last
        settled = len(block) if is_last else _BLOCK - _UNSETTLED
        for frames in find_pieces(block, lengths):
            begin, first, final, stop = (min(len(block), int(each) * FRAME) for each in frames)
            if final > settled:
                settled = max(begin, FRAME)
                break
            if not is_steady(block[begin:stop]):  # in a block without speech, the noise is the loudest sound
                times = ((position + each) / RATE for each in (begin, first, final))
                yield Piece(block[begin:stop].copy(), *times)
        position += settled
