"""Turn a clip into an *audio window*, the stretch of sound that Whisper's encoder reads at once in training.

Whisper pads every clip to 30 seconds, and its encoder computes all of that. A job skips the padding, which is most of
the work, so most audio windows are as short as their clips. But a model that never trains on silence forgets how to
ignore it, and the export is an ordinary Whisper. So a small share of the clips get the whole 30 seconds, with silence
before and after the speech. A hash of the clip and the job's seed decide which, so a clip's loss depends on no other.

An audio window is stored as its log-mel spectrogram, with one byte for each value. The byte 0 stands for padding.
"""

import math
import zlib
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hydra_node.compute.data.feeds import Feed
from hydra_node.datasets import audio
from hydra_node.datasets.columns import Row

POSITIONS_PER_SECOND = 50
"""The rate of the encoder's positions, each of which covers two frames of the spectrogram."""
WHOLE_WINDOW = audio.MAX_SECONDS * POSITIONS_PER_SECOND
"""The number of encoder positions in Whisper's full 30 seconds."""

_SAMPLES_PER_POSITION = audio.SAMPLE_RATE // POSITIONS_PER_SECOND
_END_POSITIONS = 12  # of padding after every clip, by which the model knows that the speech is over
_MAX_WHOLE_SHARE = 0.1
_WHOLE_WORK = 0.4  # the positions of all clips that are padded to 30 s, relative to those of all clips
_MIN_WHOLE_CLIPS = 16
_MAX_PAUSE_SECONDS = 4.0
_ROOM_NOISE_DECIBELS = (-90, -50)  # from digital silence to a quiet room, relative to full scale

# Whisper's features span 2 units, or 80 dB, below a window's loudest value, but never go below -1.5.
_FEATURE_RANGE = 2.0
_LOWEST_FEATURE = -1.5
_LEVELS_PER_UNIT = 127
_BYTE_VALUES = [256**place for place in range(4)]  # of each byte in an int32


def choose_padded_share(seconds: Sequence[float]) -> float:
    """Return the fraction of the training clips to pad to Whisper's full 30 seconds, given each clip's duration.

    A tenth is known to be enough. For short clips that would more than double the work, so they get fewer.
    """
    affordable = _WHOLE_WORK * float(np.mean(seconds)) / audio.MAX_SECONDS
    needed = min(_MIN_WHOLE_CLIPS / len(seconds), 2 * _MAX_WHOLE_SHARE)
    return max(needed, min(affordable, _MAX_WHOLE_SHARE))


def window_feeds(mel_bins: int) -> list[Feed]:
    """Return the types and shapes of the two fields in which `make_window` stores a clip's spectrogram.

    Each element of the sequence "input" packs the bytes of one encoder position into int32 values. "levels" has the
    values that stand for silence and for padding.
    """
    return [
        Feed(name="input", dtype="int32", shape=(2 * mel_bins // 4,), padding=0),
        Feed(name="levels", dtype="float32", shape=(2,)),
    ]


def make_window(clip: audio.Clip, extractor: Any, padded_share: float, seed: int) -> Row:
    """Convert a recording to the quantized log-mel spectrogram that Whisper is trained on.

    Args:
        clip: The recording.
        extractor: Whisper's feature extractor.
        padded_share: The probability that the clip is padded to 30 seconds, instead of keeping about its own length.
        seed: The job's seed.

    Returns:
        The fields "input" and "levels" of a sample, which `read_features` turns back into a spectrogram.
    """
    random = np.random.default_rng([seed, zlib.crc32(audio.to_bytes(clip))])
    waveform = audio.to_waveform(clip)
    is_whole = random.random() < padded_share
    if is_whole:
        waveform = _add_pauses(waveform, random)
    # Two more positions let the last frames fade into the silence, as they do in a whole window.
    heard = min(WHOLE_WINDOW, math.ceil(len(waveform) / _SAMPLES_PER_POSITION) + 2)
    extracted = extractor(waveform, sampling_rate=audio.SAMPLE_RATE, max_length=heard * _SAMPLES_PER_POSITION)
    features = extracted["input_features"][0].T

    silence = max(float(features.max()) - _FEATURE_RANGE, _LOWEST_FEATURE)
    positions = WHOLE_WINDOW if is_whole else min(WHOLE_WINDOW, heard + _END_POSITIONS)
    levels = np.zeros((2 * positions, features.shape[1]), np.uint8)
    levels[: len(features)] = np.rint(1 + (features - silence) * _LEVELS_PER_UNIT).clip(1, 255)
    # transformers pads the sound with silence, whereas faster-whisper and OpenAI's own code pad its features with 0.
    padding = random.choice([silence, 0.0])
    return {"input": levels.reshape(positions, -1).view("<i4"), "levels": np.array([silence, padding], np.float32)}


def read_features(packed: Tensor, levels: Tensor) -> Tensor:
    """Unpack a batch of spectrograms that `make_window` stored into Whisper's input features (B, mel bins, frames).

    `packed` and `levels` are the fields "input" and "levels" of B samples.
    """
    stored = torch.stack([packed // value % 256 for value in _BYTE_VALUES], dim=-1)
    frames = stored.reshape(len(packed), 2 * packed.shape[1], -1).to(levels.dtype)
    silence, padding = levels[:, 0, None, None], levels[:, 1, None, None]
    return torch.where(frames == 0, padding, silence + (frames - 1) / _LEVELS_PER_UNIT).transpose(1, 2)


def _add_pauses(waveform: NDArray[np.float32], random: np.random.Generator) -> NDArray[np.float32]:
    """Add faint noise of random length before and after the speech, within a total of 30 seconds."""
    room = (audio.MAX_SAMPLES - len(waveform)) / 2
    before, after = random.uniform(0, min(room, _MAX_PAUSE_SECONDS * audio.SAMPLE_RATE), 2).astype(int)
    noise = 10 ** (random.uniform(*_ROOM_NOISE_DECIBELS) / 20)
    return np.concatenate([random.normal(0, noise, before), waveform, random.normal(0, noise, after)], dtype=np.float32)
