"""Transcribing a long recording with `hydra-node transcribe`, beside transformers' pipeline on the same export.

    python -m benchmarks.transcribe ARCHIVE [--model MODEL] [--minutes N] [--contenders hydra pipeline] [--json OUT]

ARCHIVE is as for `benchmarks.recognizer`, and MODEL is an export with a CTC output. Without one, a quick job is first
trained on 120 clips.

The clips of `test` are joined into one recording, again and again if they are too few. Pauses last from 0.3 to 3
seconds, the loudness changes by up to 20 dB from one clip to the next, and noise lies 15 dB below the quietest speech.

- `hydra` is the command, with one thread.
- `pipeline` cuts the recording into overlapping chunks of 10 s, and asks for the times of words, with one thread.
- `clips` is the card's code on the same clips one by one, as they were recorded. It gives only the error.

`boundary_error_seconds` is the median distance from the start and the end of each clip's speech to the nearest start
or end of a segment, or of one of the pipeline's words. A clip's speech is what lies within 25 dB of its peak. The CPU
time and the memory are those of a whole process. The case `doubted fifth` has the fifth of the clips in which Hydra has
the least confidence, and `other clips` has the rest.
"""

import argparse
import csv
import itertools
import json
import tempfile
import wave
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.recognizer import run_job
from benchmarks.support import process_cost, result
from harness import recognizers
from harness.error_rates import character_error
from hydra_node.models.exported.recognizer import RATE, read_sound

MODE = result.Mode.LOCAL
CONTENDERS = ("hydra", "pipeline", "clips")
_LOUDEST, _RANGE_DECIBELS, _NOISE_DECIBELS, _SPEECH_DECIBELS = 0.05, 20, 15, 25
_TRAINING_CLIPS = 120
_PIPELINE = """
import json, sys, transformers
from hydra_node.models.exported.recognizer import read_sound
model, recording, out = sys.argv[1:]
pipeline = transformers.pipeline("automatic-speech-recognition", model)
words = pipeline(read_sound(recording), chunk_length_s=10, return_timestamps="word")["chunks"]
json.dump([[*map(float, each["timestamp"]), each["text"]] for each in words], open(out, "w"))
"""


class Span(NamedTuple):
    start: float
    end: float
    text: str
    confidence: float = 1.0


def join_clips(test: recognizers.Recordings, minutes: float, file: Path) -> list[Span]:
    """Write the long recording, and return where the speech of each clip lies in it."""
    random = np.random.default_rng(0)
    noise = _LOUDEST / 10 ** ((_RANGE_DECIBELS + _NOISE_DECIBELS) / 20)
    spans, position = [], 0
    with wave.open(str(file), "wb") as out:
        out.setparams((1, 2, RATE, 0, "NONE", ""))
        for path, text in itertools.cycle(zip(test.paths, test.texts, strict=True)):
            if position > 60 * minutes * RATE:
                break
            clip = read_sound(str(path))
            power = clip[: len(clip) // 160 * 160].reshape(-1, 160).var(axis=1)
            loud = np.flatnonzero(power > power.max() / 10 ** (_SPEECH_DECIBELS / 10))
            gain = _LOUDEST / np.sqrt(power[loud].mean()) / 10 ** (random.uniform(0, _RANGE_DECIBELS) / 20)
            pause = round(random.uniform(0.3, 3) * RATE)
            start = (position + pause) / RATE
            spans.append(Span(start + loud[0] / 100, start + (loud[-1] + 1) / 100, text))
            sound = np.concatenate([np.zeros(pause), gain * clip])
            sound += random.normal(0, noise, len(sound))
            out.writeframes((32_767 * sound.clip(-1, 1)).astype("<i2").tobytes())
            position += len(sound)
    return spans


def run(contender: str, model: Path, recording: Path) -> tuple[list[Span], float, float]:
    """Transcribe a recording in a process of its own. Return the segments, the CPU seconds and the peak of memory."""
    out = recording.parent / contender
    arguments: list = ["-c", _PIPELINE, model, recording, out]
    if contender == "hydra":
        arguments = ["-m", "hydra_node", "transcribe", recording, "--model", model, "--out", out]
        arguments += ["--format", "csv", "--threads", "1"]
    cost = process_cost.of_python(arguments, {"OMP_NUM_THREADS": "1"})
    if contender == "hydra":
        rows = csv.DictReader((out / f"{recording.stem}.csv").read_text(encoding="utf-8-sig").splitlines())
        spans = [
            Span(float(each["start"]), float(each["end"]), each["text"], float(each["confidence"])) for each in rows
        ]
    else:
        spans = [Span(*each) for each in json.loads(out.read_bytes())]
    return spans, cost["cpu_seconds"], cost["peak_bytes"]


def score(case: str, contender: str, truth: list[Span], found: list[Span]) -> Iterator[result.Row]:
    """Yield the errors of the segments that were `found`. Each counts for the clip whose speech is nearest."""
    groups: list[list[Span]] = [[] for _ in truth]
    for each in found:
        middle = (each.start + each.end) / 2
        groups[int(np.argmin([max(clip.start - middle, middle - clip.end) for clip in truth]))].append(each)
    texts, heard = [each.text for each in truth], [" ".join(each.text for each in group) for group in groups]
    # As one text, so that a wrong time does not count as wrong letters too.
    yield result.row(case, contender, "character_error", "", [character_error([" ".join(texts)], [" ".join(heard)])])
    times = np.array([each[:2] for each in found])
    misses = [np.abs(times - clip[:2]).min(axis=0) for clip in truth]
    yield result.row(case, contender, "boundary_error_seconds", "s", [float(np.median(misses))])
    if contender == "hydra":
        confidences = [
            np.average([s.confidence for s in g], weights=[len(s.text) for s in g]) if g else 0 for g in groups
        ]
        parts = np.split(np.argsort(confidences), [len(truth) // 5])
        for name, rows in zip(("doubted fifth", "other clips"), parts, strict=True):
            error = character_error([texts[row] for row in rows], [heard[row] for row in rows])
            yield result.row(name, contender, "character_error", "", [error])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("archive", type=Path, metavar="ARCHIVE")
    parser.add_argument("--model", type=Path, help="an exported folder")
    parser.add_argument("--minutes", type=float, default=60, help="the length of the recording")
    parser.add_argument("--contenders", nargs="+", choices=CONTENDERS, default=CONTENDERS)
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args()
    MODE.announce()
    case, rows = options.archive.name, []
    with tempfile.TemporaryDirectory() as scratch:
        data = recognizers.unpack(options.archive, Path(scratch, "data"))
        model = (options.model or Path(scratch, "model")).absolute()
        if not options.model:
            recognizers.keep_first(data / "train", _TRAINING_CLIPS)
            run_job(["--data", data / "train", "--quick"], model)
        test = recognizers.list_recordings(data / "test")
        truth = join_clips(test, options.minutes, Path(scratch, "long.wav"))
        for contender in options.contenders:
            if contender == "clips":
                heard = recognizers.exported(model)(test.paths[: len(truth)])
                joined = [" ".join(each[: len(truth)]) for each in (test.texts, heard)]
                new = [result.row(case, contender, "character_error", "", [character_error(joined[:1], joined[1:])])]
            else:
                found, seconds, peak = run(contender, model, Path(scratch, "long.wav"))
                new = [
                    *score(case, contender, truth, found),
                    result.row(case, contender, "cpu_seconds", "s", [seconds]),
                ]
                new.append(result.row(case, contender, "peak_bytes", "B", [peak]))
            for row in new:
                print("{case:<24}{contender:<10}{metric:<24}{median:16.3f}".format(**row), flush=True)
            rows += new
            result.write(
                options.json, "transcribe", rows, ("torch", "transformers"), mode=MODE, minutes=options.minutes
            )


if __name__ == "__main__":
    main()
