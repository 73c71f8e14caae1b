"""Small audio files."""

import tempfile
from pathlib import Path

import av
import numpy as np


def tone(hertz=440, seconds=0.5, rate=16_000):
    """Return a sine wave at half of full scale, as int16 samples."""
    times = np.arange(round(seconds * rate)) / rate
    return np.rint(16_384 * np.sin(2 * np.pi * hertz * times)).astype(np.int16)


def recording(samples, container="wav", codec="pcm_s16le", *, rate=16_000, channels=1, options=None):
    """Return a file that has the int16 `samples` on each of its channels."""
    layout = f"{channels}c"
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "recording")  # on disk, because FFmpeg opens an MP4 file again to move its index
        with av.open(file, "w", format=container, options=options) as output:
            track = output.add_stream(codec, rate=rate, layout=layout)
            frame = av.AudioFrame.from_ndarray(np.repeat(samples, channels)[None], format="s16", layout=layout)
            frame.sample_rate = rate
            frame.pts = 0
            output.mux([*track.encode(frame), *track.encode(None)])
        return file.read_bytes()


def speak(number):
    """Return two seconds of a voice's pitch and rhythm, which differ from those of any other number."""
    random = np.random.default_rng(number)
    syllables = [np.resize(random.normal(0, 2500, random.integers(70, 170)), 3200) * np.hanning(3200) for _ in range(8)]
    return (np.concatenate([np.zeros(3200), *syllables, np.zeros(3200)]) + random.normal(0, 9, 32_000)).astype(np.int16)


def sing(text, letters):
    """Return a short tone for each character of a text, whose pitch is given by its place among the `letters`."""
    notes = [tone(300 * 1.3 ** letters.index(each), 0.16) * np.hanning(2560) for each in text]
    sound = np.concatenate([np.zeros(4000), *notes, np.zeros(4000)])
    return (sound + np.random.default_rng(len(text)).normal(0, 9, len(sound))).astype(np.int16)
