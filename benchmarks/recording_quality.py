"""Are faulty recordings among those that people are asked to listen to first?

    python -m benchmarks.recording_quality ARCHIVE [--clips N] [--seed N] [--no-model] [--json OUT]

ARCHIVE is a tar file with recordings and one or more files `metadata.csv`, such as one in `train` and one in `test`.
They have the columns `file_name` and `text`, and perhaps `speaker`. A seeded sample of the clips is measured as a
validator would, in submissions of five clips by one speaker. Each case spoils a tenth of the sample:

- `wrong_sentence` gives a clip another of the archive's sentences, of similar length.
- `cut_off` keeps the first half of a clip.
- `silence` replaces a clip by zeros, or by the sound of an empty room 25 to 50 dB below the speech.
- `clipping` amplifies a clip until its peak is 4 to 16 times full scale. Half of these clips are then made quieter.
- `noise` adds noise with the power of the clip, and a spectrum between white and pink.

`recall` is the share of the spoiled clips that are among the most doubted fifth of all. `right_reason` is the share
that are given their fault as the reason. The case `unspoiled` has these metrics:

- `doubt_ratio` compares how often a speaker's clips are in the most doubted fifth with how often all other clips are.
  It is the highest ratio of any speaker with at least 20 clips in the sample, and needs two speakers. Chance alone
  raises it where there are many speakers with few clips each, so pass more `--clips` for such an archive.
- `given_a_reason` is the share of clips that are said to have a fault. A real archive has some that do.
- `cpu_seconds_per_audio_second` is the cost of measuring, on one thread and without loading the model.
- `cpu_seconds_to_rank` is the cost of ranking 36,000 measured clips, which are fifty hours. It is the higher of the
  costs for one speaker and for as many speakers as clips.
"""

import argparse
import csv
import io
import posixpath
import sys
import tarfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from enum import StrEnum, auto
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from threadpoolctl import threadpool_limits

from benchmarks.support import result
from harness import voices
from hydra_node.datasets import audio
from hydra_node.datasets.audio import FULL_SCALE, SAMPLE_RATE, Clip
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.models.huggingface.base_model import locate
from hydra_node.protocol.campaigns.clip_quality import ClipAssessment, ClipFault, ClipMeasures, assess_clips
from hydra_node.protocol.scoring_models import catalog
from hydra_validator.scoring.sound.measures import ClipMeter

MODE = result.Mode.LOCAL
SPOILED, DOUBTED = 0.1, 0.2
SUBMISSION = 5
FEWEST_CLIPS, MOST_CLIPS, SAMPLE_SECONDS = 300, 1200, 2400
"""By default, the sample has as many clips as last `SAMPLE_SECONDS`, within these limits."""
RANKED_CLIPS = 36_000
COMPARED_CLIPS = 20
"""The fewest clips of a speaker from which `doubt_ratio` is computed."""
_SIMILAR_SENTENCES = 5


class Spoiling(StrEnum):
    """A case of the benchmark. Each is named like the fault that its clips should be given."""

    WRONG_SENTENCE = auto()
    CUT_OFF = auto()
    SILENCE = auto()
    CLIPPING = auto()
    NOISE = auto()


class SpokenClip(NamedTuple):
    """A recording with its sentence and its speaker, whose name is empty if the archive does not give one."""

    clip: Clip
    text: str
    speaker: str


def note(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def read_sample(path: Path, count: int, random: np.random.Generator) -> list[SpokenClip]:
    """Return at most `count` clips of an archive, drawn as whole submissions. Unreadable clips are left out."""
    with tarfile.open(path) as archive:
        rows = dict(_list_recordings(archive))
        by_speaker = defaultdict(list)
        for name in random.permutation(sorted(rows)).tolist():
            by_speaker[rows[name][1]].append(name)
        submissions = [part for names in by_speaker.values() for part in _in_submissions(names)]
        drawn = [name for index in random.permutation(len(submissions)) for name in submissions[index]]
        wanted = set(drawn[:count])

        sample = []
        # A compressed archive is fast to read only in its own order.
        for member in archive:
            name = posixpath.normpath(member.name)
            if name in wanted and (file := archive.extractfile(member)):
                try:
                    sample.append(SpokenClip(audio.decode(file.read()), *rows[name]))
                except InvalidDataError as error:
                    note(f"{name}: left out ({error})")
    if len(sample) < 1 / SPOILED or len({each.text for each in sample}) < 2:
        sys.exit(f"{path} gives {len(sample)} clips; expected a metadata.csv that lists ten or more, of several texts")
    return sample


def _list_recordings(archive: tarfile.TarFile) -> Iterator[tuple[str, tuple[str, str]]]:
    """Yield the path of each recording that a metadata.csv lists, with its text and speaker."""
    for member in archive:
        if posixpath.basename(member.name) == "metadata.csv" and (file := archive.extractfile(member)):
            for row in csv.DictReader(io.StringIO(file.read().decode("utf-8-sig"), newline="")):
                name = posixpath.normpath(posixpath.join(posixpath.dirname(member.name), row["file_name"]))
                speaker = next((row[column] for column in audio.speaker_columns(row)), "")
                yield name, (row["text"], speaker)


def _in_submissions(names: list[str]) -> list[list[str]]:
    return [names[start : start + SUBMISSION] for start in range(0, len(names), SUBMISSION)]


def spoil(case: Spoiling, spoken: SpokenClip, texts: Sequence[str], random: np.random.Generator) -> SpokenClip:
    """Return a clip with one fault. A wrong sentence is one of `texts`."""
    clip = spoken.clip
    match case:
        case Spoiling.WRONG_SENTENCE:
            others = random.permutation(sorted(set(texts) - {spoken.text})).tolist()
            others.sort(key=lambda text: abs(len(text) - len(spoken.text)))
            return spoken._replace(text=str(random.choice(others[:_SIMILAR_SENTENCES])))
        case Spoiling.CUT_OFF:
            clip = clip[: len(clip) // 2]
        case Spoiling.SILENCE:
            volume = random.choice([0, 10 ** (-random.uniform(25, 50) / 20)])
            clip = np.rint(volume * clip.std() * _noise(len(clip), random)).astype(np.int16)
        case Spoiling.CLIPPING:
            overdriven = voices.to_clip(clip, 1) / FULL_SCALE * 2 ** random.uniform(2, 4)
            clip = voices.to_clip(overdriven.clip(-1, 1), float(random.choice([1, 0.5])))
        case Spoiling.NOISE:
            noisy = clip + clip.std() * _noise(len(clip), random)
            clip = voices.to_clip(noisy, min(1, np.abs(noisy).max() / FULL_SCALE))
    return spoken._replace(clip=clip)


def _noise(length: int, random: np.random.Generator) -> NDArray[np.float64]:
    """Return noise of unit power, whose spectrum falls by up to 3 dB an octave above 100 Hz."""
    hertz = np.maximum(np.fft.rfftfreq(length, 1 / SAMPLE_RATE), 100)
    spectrum = np.fft.rfft(random.normal(size=length)) / hertz ** random.uniform(0, 0.5)
    noise = np.fft.irfft(spectrum, length)
    return np.asarray(noise / np.sqrt(np.mean(noise**2)))


def measure(meter: ClipMeter, sample: Sequence[SpokenClip]) -> list[ClipMeasures]:
    """Measure clips in submissions of five by one speaker, and return their measures in the order of `sample`."""
    by_speaker = defaultdict(list)
    for index, spoken in enumerate(sample):
        by_speaker[spoken.speaker].append(index)
    measures: dict[int, ClipMeasures] = {}
    for indices in by_speaker.values():
        for start in range(0, len(indices), SUBMISSION):
            members = indices[start : start + SUBMISSION]
            clips, texts, _ = zip(*(sample[index] for index in members), strict=True)
            measures.update(zip(members, meter.measure(clips, texts), strict=True))
            if len(measures) % 100 < len(members):
                note(f"measured {len(measures)} of {len(sample)} clips")
    return [measures[index] for index in range(len(sample))]


def most_doubted(doubts: Sequence[ClipAssessment], random: np.random.Generator) -> NDArray[np.bool_]:
    """Return which clips are in the most doubted fifth. Ties are broken at random."""
    order = np.lexsort((random.random(len(doubts)), -np.array([doubt.score for doubt in doubts])))
    return np.isin(np.arange(len(doubts)), order[: round(DOUBTED * len(doubts))])


def doubt_ratios(is_doubted: NDArray[np.bool_], speakers: Sequence[str]) -> dict[str, float]:
    """Return how many times as often as the others each speaker with enough clips is doubted."""
    ratios = {}
    for speaker in sorted(set(speakers)):
        is_own = np.array(speakers) == speaker
        if COMPARED_CLIPS <= is_own.sum() < len(speakers):
            # If no other clip is doubted, one is assumed to be, since JSON has no infinity.
            of_others = max(1, is_doubted[~is_own].sum()) / (~is_own).sum()
            ratios[speaker] = float(is_doubted[is_own].mean() / of_others)
    return ratios


def ranking_seconds(measures: Sequence[ClipMeasures], speakers: int) -> float:
    """Return the CPU time that it takes to rank RANKED_CLIPS repetitions of these clips, shared among `speakers`."""
    repeated = [measures[index % len(measures)] for index in range(RANKED_CLIPS)]
    names = [str(index % speakers) for index in range(RANKED_CLIPS)]
    started = time.process_time()
    assess_clips(repeated, names)
    return time.process_time() - started


def run(meter: ClipMeter, sample: Sequence[SpokenClip], random: np.random.Generator) -> Iterator[result.Row]:
    """Yield the results of all cases. The unspoiled clips are measured once, since no clip affects another."""
    speakers, texts = [each.speaker for each in sample], [each.text for each in sample]
    started = time.process_time()
    unspoiled = measure(meter, sample)
    cost = (time.process_time() - started) / sum(each.seconds for each in unspoiled)
    doubts = assess_clips(unspoiled, speakers)
    told = [doubt.fault is not ClipFault.NONE for doubt in doubts]
    yield result.row("unspoiled", "hydra", "cpu_seconds_per_audio_second", "s", [cost])
    ranking = max(ranking_seconds(unspoiled, count) for count in (1, RANKED_CLIPS))
    yield result.row("unspoiled", "hydra", "cpu_seconds_to_rank", "s", [ranking])
    yield result.row("unspoiled", "hydra", "given_a_reason", "", [sum(told) / len(told)])
    if ratios := doubt_ratios(most_doubted(doubts, random), speakers):
        yield result.row("unspoiled", "hydra", "doubt_ratio", "", [max(ratios.values())])

    for case in Spoiling:
        chosen = random.choice(len(sample), round(SPOILED * len(sample)), replace=False).tolist()
        spoiled = [spoil(case, sample[index], texts, random) for index in chosen]
        changed = dict(zip(chosen, measure(meter, spoiled), strict=True))
        doubts = assess_clips([changed.get(index, each) for index, each in enumerate(unspoiled)], speakers)
        explained = [doubts[index].fault is ClipFault(case) for index in chosen]
        yield result.row(case, "hydra", "recall", "", [float(most_doubted(doubts, random)[chosen].mean())])
        yield result.row(case, "hydra", "right_reason", "", [sum(explained) / len(explained)])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("archive", type=Path, metavar="ARCHIVE")
    parser.add_argument("--clips", type=int, help="the size of the sample (default: 300 long or 1,200 short clips)")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--no-model", action="store_true", help="measure as a campaign with --encoder none does")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args()
    MODE.announce()
    random = np.random.default_rng(options.seed)
    sample = read_sample(options.archive, options.clips or FEWEST_CLIPS, random)
    affordable = int(SAMPLE_SECONDS * SAMPLE_RATE / np.mean([len(each.clip) for each in sample]))
    if options.clips is None and affordable > FEWEST_CLIPS:
        sample = read_sample(options.archive, min(affordable, MOST_CLIPS), random)
    paths = {} if options.no_model else catalog.in_folder(locate(catalog.SPEECH_ENCODER, note)[0])
    meter = ClipMeter({name: path.read_bytes() for name, path in paths.items()}, languages=())
    settings = {"archive": options.archive.name, "clips": len(sample), "seed": options.seed, "has_model": bool(paths)}
    rows = []
    with threadpool_limits(1):
        for row in run(meter, sample, random):
            print("{case:<16}{contender:<8}{metric:<30}{median:8.3f}".format(**row), flush=True)
            rows.append(row)
    result.write(options.json, "recording_quality", rows, ("torch", "transformers"), mode=MODE, settings=settings)


if __name__ == "__main__":
    main()
