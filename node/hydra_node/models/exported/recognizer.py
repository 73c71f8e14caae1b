"""Read a recording, and find the speech in it. Every exported speech model begins with these steps.

Hydra scores a speech model with this module, and copies its code into the model's card and `predict.py`. The reported
errors are therefore those that a user gets. For the same reason, the module must not import anything from Hydra.
"""

from pathlib import Path
from typing import Any

import numpy as np

RATE = 16_000  # samples per second
FRAME = RATE // 100  # the samples of 10 ms


def read_sound(path: str) -> Any:
    """Decode an audio file to one channel of float32 samples at 16 kHz. Raises ValueError if it holds no sound."""
    import av  # only here, so that Hydra can import the rest where this is not installed

    resampler = av.AudioResampler("flt", rate=RATE)
    parts = []
    # FFmpeg goes by a file's content. A playlist would make it open other files or addresses, if it had a protocol.
    options = {"protocol_whitelist": "none"}
    with Path(path).open("rb") as source, av.open(source, "r", container_options=options) as file:
        for frame in file.decode(audio=0) if file.streams.audio else ():
            parts += resampler.resample(frame)
    if not parts:
        raise ValueError("the file holds no sound")
    parts += resampler.resample(None)
    channels: Any = np.concatenate([part.to_ndarray().reshape(part.samples, -1) for part in parts])
    mixed, powers = channels.mean(axis=1), channels.var(axis=0)
    # The mean of n unrelated channels has 1/n of their power. With much less, a badly wired one cancels the others.
    return mixed if 2 * len(powers) * mixed.var() >= powers.mean() else channels[:, powers.argmax()]


def amplify(sound: Any) -> Any:
    """Raise a faint recording to the quietest level that Whisper reads well. Other recordings stay as they are."""
    peak = np.abs(sound).max(initial=0)
    return sound * (0.05 / peak) if 0 < peak < 0.05 else sound


def find_faint_speech(frames: Any) -> Any:
    """Return which `frames`, of shape (n, FRAME), hold speech that stands out only from the noise around it.

    A voice raises some bands of the spectrum well above the noise even where it adds little to the loudness. Breaths
    and knocks do so too, but they have no pitch, and unlike a whisper they are soon over.
    """
    found = []
    for block in np.array_split(frames, max(1, len(frames) // 1000)):  # the noise may change every ten seconds
        windows = np.lib.stride_tricks.sliding_window_view(np.pad(block.ravel(), 240), 640)[::FRAME]
        power = np.abs(np.fft.rfft(windows * np.hanning(640), 1024))[:, :256] ** 2  # up to 4 kHz
        power[:, :5] = 0  # rumble and hum
        bands = np.apply_along_axis(moving_mean, 0, power.reshape(len(block), 16, 16).sum(axis=2), 7)
        is_sound = block.var(axis=1) > 1e-10  # the digital silence of an edit says nothing about the room
        # Only the quieter half shows it. A codec or a gain control can make a band weaker in speech than in a pause.
        quiet = bands[is_sound][np.argsort(bands[is_sound].sum(axis=1))[: (is_sound.sum() + 1) // 2]]
        noise = np.percentile(quiet, 40, axis=0) if len(quiet) else np.inf
        is_raised = is_sound & (bands > 5 * noise).any(axis=1)
        # The autocorrelation of what exceeds the noise peaks at the period of a voice, from 2.5 to 15 ms.
        excess = np.maximum(power - np.repeat(noise * np.ones(16), 16) / 8, 0) ** 0.7
        correlation = np.fft.irfft(excess, 512)
        has_pitch = is_raised & (correlation[:, 20:120].max(axis=1) > 0.4 * correlation[:, 0])
        found.append(is_raised & ((moving_mean(has_pitch, 7) > 0.6) | (moving_mean(is_raised, 151) > 0.6)))
    return np.concatenate(found)


def moving_mean(values: Any, width: int) -> Any:
    """Return the mean of the odd number `width` of values around each of the `values`."""
    return np.convolve(np.pad(values, width // 2), np.full(width, 1 / width), "valid")


def find_speech(sound: Any) -> tuple[Any, Any]:
    """Return for each 10 ms of a recording whether it holds speech, and its loudness in decibels."""
    frames = np.pad(sound, (0, -len(sound) % FRAME)).reshape(-1, FRAME)
    decibels = 10 * np.log10(moving_mean(frames.var(axis=1), 5) + 1e-10)
    quiet, loud = np.percentile(decibels, [5, 99.9])
    return (decibels > max(-90, np.clip(quiet + 8, loud - 45, loud - 10))) | find_faint_speech(frames), decibels


def most_frames(lengths: dict[str, float]) -> float:
    """Return the frames after which speech is cut even without a pause.

    It must fit Whisper's 30 s, and at a usual pace its 448 tokens.
    """
    return 100 * min(2 * lengths["longest_seconds"], 29, 500 / lengths.get("tokens_per_second", 1))


def split_at_pauses(sound: Any, lengths: dict[str, float]) -> list[Any]:
    """Cut a long recording at its pauses into pieces like the clips that the model was trained on.

    A model that has learned single sentences does best on those. Long silences are dropped.

    Args:
        sound: One channel of samples at 16 kHz.
        lengths: The lengths of the training clips, as `clip_lengths` in the model's settings has them.
    """
    if len(sound) <= min(100 * lengths["longest_seconds"], most_frames(lengths)) * FRAME:
        return [sound]
    return [sound[start * FRAME : end * FRAME] for start, _, _, end in find_pieces(sound, lengths)]


def find_pieces(sound: Any, lengths: dict[str, float]) -> list[tuple[int, int, int, int]]:
    """Return the frames at which each piece of a recording begins, its speech begins and ends, and the piece ends."""
    wanted_frames = 100 * lengths["longest_seconds"]
    is_speech, decibels = find_speech(sound)
    # Averaged over 0.8 s, the sound is quietest in the middle of the longest pause.
    loudness = np.convolve(np.pad(decibels, 40, "edge"), np.hanning(81), "valid")
    # Frames of pause that are kept around a piece. A model of single words has never heard 0.4 s of it on each side.
    margin = min(40, round(20 * lengths["usual_seconds"]))

    pieces = []
    pending = [(0, len(decibels))]
    while pending:
        start, end = pending.pop()
        speech = start + np.flatnonzero(is_speech[start:end])
        if not len(speech):
            continue
        first, last = speech[0], speech[-1]
        if last - first > max(min(wanted_frames, most_frames(lengths)), 40):
            edge = max(10, (last - first) // 10)
            cut = first + edge + loudness[first + edge : last - edge].argmin()
            is_pause = not is_speech[cut - 5 : cut + 6].any()
            if is_pause or last - first > most_frames(lengths):
                pending += [(cut, end), (start, cut)]
                wanted_frames = 100 * lengths["usual_seconds"]
                continue
        pieces.append((max(start, first - margin), first, last + 1, min(end, last + max(1, margin))))
    return pieces
