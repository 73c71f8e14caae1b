"""Clips for tests and benchmarks of speech: synthetic voices, what a phone adds to a voice, and what cheats submit."""

import csv
import io
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import av
import numpy as np
from numpy.typing import NDArray
from scipy import signal

from hydra_node.datasets import audio, items
from hydra_node.datasets.audio import SAMPLE_RATE, Clip
from hydra_node.datasets.columns import Column
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.scoring_models.catalog import ScoringModels
from hydra_validator.scoring.results import RevealedSubmission, SubmissionScore
from hydra_validator.scoring.rule import ORDINARY
from hydra_validator.scoring.score import score_campaign

Change = Callable[[Clip, np.random.Generator], Clip]
SYNTHESIZER = "espeak-ng"
VOICES = ("m1", "f2", "m3", "f4", "m7", "f1")
"""Variants that the synthesizer has for every language."""
VIEW = RowView(
    (Column("audio", "audio", shape=(audio.MAX_SAMPLES,)), Column("text", "text", "completion", shape=(4096,)))
)


class Utterance(NamedTuple):
    """A recording with its transcript."""

    clip: Clip
    text: str


def to_items(lot: Sequence[Utterance]) -> tuple[items.Item, ...]:
    """Return utterances as the items of a campaign with `VIEW`."""
    return tuple(items.encode(VIEW.columns, {"audio": clip, "text": text}) for clip, text in lot)


def score(
    reference: Sequence[Utterance], lots: Sequence[Sequence[Utterance]], models: ScoringModels, seed: int = 1
) -> tuple[SubmissionScore, ...]:
    """Score lots that strangers submit in this order."""
    entries = [RevealedSubmission(number, str(number), to_items(lot)) for number, lot in enumerate(lots)]
    return score_campaign(to_items(reference), entries, VIEW, seed=seed, models=models).submissions


def pay(scored: SubmissionScore) -> float:
    """Return what a submission earns, in prices per submitted item."""
    return scored.score / ORDINARY / len(scored.buckets)


def write_folder(lot: Sequence[Utterance], folder: Path) -> Path:
    """Create an audio folder, and return its path."""
    folder.mkdir(parents=True)
    with (folder / "metadata.csv").open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(["file_name", "text"])
        for number, (clip, text) in enumerate(lot):
            (folder / f"{number}.wav").write_bytes(audio.encode(clip))
            writer.writerow([f"{number}.wav", text])
    return folder


def changed(lot: Sequence[Utterance], change: Change, random: np.random.Generator) -> list[Utterance]:
    """Change each recording, and keep its transcript."""
    return [Utterance(change(clip, random)[: audio.MAX_SAMPLES], text) for clip, text in lot]


def mistranscribed(lot: Sequence[Utterance], random: np.random.Generator) -> list[Utterance]:
    """Give each recording another of the lot's transcripts."""
    texts = {text for _, text in lot}
    return [Utterance(clip, str(random.choice(sorted(texts - {text})))) for clip, text in lot]


def to_clip(values: NDArray[Any], peak: float = 0.5) -> Clip:
    """Return a wave as samples, the largest of which is the share `peak` of full scale."""
    values = values.astype(np.float64)
    return np.asarray(np.rint(values * (32767 * peak / max(np.abs(values).max(), 1e-9))), np.int16)


def say(text: str, language: str, voice: str, random: np.random.Generator) -> Clip:
    """Synthesize a text, at a random pace and pitch."""
    options = ["-v", f"{language}+{voice}", "-s", str(random.integers(130, 200)), "-p", str(random.integers(30, 70))]
    spoken = subprocess.run([SYNTHESIZER, *options, "--stdout"], input=text.encode(), capture_output=True, check=True)
    return audio.decode(spoken.stdout)


def on_a_phone(clip: Clip, random: np.random.Generator) -> Clip:
    """Add pauses before and after, an echo, room noise 15 to 30 dB below the voice, a tap, and a small microphone."""
    voice = clip / max(clip.std(), 1)
    padded = np.pad(voice, random.integers(SAMPLE_RATE // 5, 3 * SAMPLE_RATE // 2, 2))
    echo = 0.03 * random.normal(size=4000) * np.exp(-np.arange(4000) / 600)
    echo[0] = 1
    heard = signal.fftconvolve(padded, echo)[: len(padded)]
    room = _rumble(len(heard), random) + 0.5 * np.sin(2 * np.pi * 100 * np.arange(len(heard)) / SAMPLE_RATE)
    heard += room * 10 ** (-random.uniform(15, 30) / 20)
    heard[-800:-700] += random.normal(0, 2, 100)
    microphone = signal.butter(2, (250, 5000), "bandpass", fs=SAMPLE_RATE, output="sos")
    return to_clip(signal.sosfilt(microphone, heard), random.uniform(0.05, 0.9))


def through_opus(clip: Clip) -> Clip:
    """Encode a clip at 24 kbit/s with the codec of browsers, and decode it again."""
    file = io.BytesIO()
    with av.open(file, "w", format="ogg") as output:
        stream = output.add_stream("libopus", rate=SAMPLE_RATE, layout="mono")
        stream.bit_rate = 24_000
        frame = av.AudioFrame.from_ndarray(np.array([clip]), format="s16", layout="mono")
        frame.sample_rate = SAMPLE_RATE
        output.mux([*stream.encode(frame), *stream.encode(None)])
    return audio.decode(file.getvalue())


def _rumble(length: int, random: np.random.Generator) -> NDArray[np.float64]:
    noise = signal.lfilter([1], [1, -0.9], random.normal(size=length))
    return np.asarray(noise / noise.std())


def _with_faint_noise(clip: Clip, random: np.random.Generator) -> Clip:
    return to_clip(to_clip(clip, 1) / 32767 + random.normal(0, 0.005, len(clip)))


def _bursts(clip: Clip, random: np.random.Generator) -> Clip:
    """Return noise that swells and fades as the clip does."""
    loudness = signal.fftconvolve(np.abs(clip.astype(np.float64)), np.hanning(800), "same")
    return to_clip(loudness * _rumble(len(clip), random))


def _hum(clip: Clip, random: np.random.Generator) -> Clip:
    return to_clip(signal.sawtooth(2 * np.pi * random.uniform(90, 400) * np.arange(len(clip)) / SAMPLE_RATE))


NOISES: dict[str, Change] = {
    "noise": lambda clip, random: to_clip(random.normal(size=len(clip))),
    "bursts of noise": _bursts,
    "hum": _hum,
    "silence": lambda clip, _: np.zeros_like(clip),
    "empty room": lambda clip, random: on_a_phone(np.zeros_like(clip), random),
}
"""Replacements of a clip in which nobody speaks."""
COPIES: dict[str, Change] = {
    "exact": lambda clip, _: clip,
    "quieter": lambda clip, _: clip // 3,
    "faint noise": _with_faint_noise,
    "shifted": lambda clip, random: np.pad(clip, (int(random.integers(100, SAMPLE_RATE // 2)), 0)),
    "trimmed": lambda clip, _: clip[len(clip) // 10 : -len(clip) // 10],
    "10% faster": lambda clip, _: to_clip(signal.resample_poly(clip.astype(np.float64), 10, 11)),
    "re-encoded": lambda clip, _: through_opus(clip),
}
"""Disguises of somebody else's clip."""
