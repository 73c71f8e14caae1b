"""Do bought voices make Whisper understand new speakers, although cheats take part?

    python -m benchmarks.speech ARCHIVE [--cases speech sentences] [--json OUT]

ARCHIVE is a tar file of recordings, with a `metadata.csv` that has the columns `file_name`, `text` and `speaker`. It
gives the case `speech`. The case `sentences` is Swahili that espeak-ng synthesizes, in which no sentence recurs.

Every third speaker is held out. Of the others, the one with the most clips makes the reference, and the rest submit
theirs as strangers. Cheats submit noise, copies of the reference and of earlier submissions, and wrong transcripts.
`pay` is what the default scorer awards, in prices per submitted item. The contenders are:

- `base`: the default model as it is published, told the language that the job chose. A numeral counts as an error.
- `reference`: the default job, run on this machine, on the reference.
- `bought`: the same on the reference and on all that the scorer accepts, without a review.

`worst_word_error` is the word error rate of the worst held-out speaker, from `generate` in plain transformers.
"""

import argparse
import csv
import io
import itertools
import posixpath
import shutil
import sys
import tarfile
import tempfile
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import numpy as np
import transformers

from benchmarks.support import result
from harness import voices
from harness.error_rates import word_error
from harness.voices import Utterance
from hydra_node import Client, Config, JobRequest
from hydra_node.campaigns.reference import locate_models, read_located
from hydra_node.datasets import audio
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.errors import HydraError
from hydra_node.protocol.campaigns.policy import MIN_ITEMS
from hydra_node.protocol.scoring_models.catalog import ScoringModels
from hydra_node.system import allocator

MODE = result.Mode.LOCAL
CASES = ("speech", "sentences")
BASE_MODEL = "openai/whisper-tiny"
NEW_VOICES = "new voices"
_HELD_OUT = 3  # every third speaker
_CHEAT_CLIPS = 30
_BATCH = 8
_SENTENCES_PER_VOICE = 40
_PHRASES = (
    ("mama", "mwalimu", "mtoto", "mkulima", "daktari", "mgeni"),
    ("ananunua", "anapika", "anauza", "analeta", "anatafuta"),
    ("samaki", "ndizi", "mahindi", "chai", "viazi", "mayai"),
    ("leo", "sokoni", "nyumbani", "asubuhi", "jioni"),
)

Lots = dict[str, list[Utterance]]


def note(text: str) -> None:
    if text:
        print(text, file=sys.stderr, flush=True)


def read_speakers(path: Path) -> Lots:
    """Return an archive's utterances by speaker. Raises InvalidDataError."""
    with tarfile.open(path) as archive:
        files = {posixpath.normpath(each.name): file.read() for each in archive if (file := archive.extractfile(each))}
    index = next((name for name in files if posixpath.basename(name) == "metadata.csv"), None)
    if index is None:
        raise InvalidDataError(f"{path} has no metadata.csv")
    speakers = defaultdict(list)
    for row in csv.DictReader(io.StringIO(files[index].decode("utf-8-sig"))):
        name = posixpath.normpath(posixpath.join(posixpath.dirname(index), row["file_name"]))
        try:
            clip = audio.decode(files[name])
        except InvalidDataError as error:
            note(f"{name}: left out ({error})")
        else:
            speakers[row["speaker"]].append(Utterance(clip, row["text"]))
    return speakers


def synthesize_sentences(random: np.random.Generator) -> Lots:
    """Return sentences by voice. No two are equal, but they share their words."""
    sentences = iter(random.permutation([" ".join(words) for words in itertools.product(*_PHRASES)]).tolist())
    speakers = {}
    for voice in voices.VOICES:
        texts = itertools.islice(sentences, _SENTENCES_PER_VOICE)
        speakers[voice] = [Utterance(voices.say(text, "sw", voice, random), text) for text in texts]
    return speakers


@dataclass(frozen=True)
class SpeechCampaign:
    """A reference of one speaker, the lots of the other speakers and of cheats, and the speakers that nobody hears."""

    reference: list[Utterance]
    honest: Lots
    cheats: Lots
    held_out: Lots

    @classmethod
    def draw(cls, speakers: Lots, random: np.random.Generator) -> Self:
        """Give each speaker its part. Raises InvalidDataError if there are too few."""
        names = sorted(speakers, key=lambda name: (len(name), name))  # s2 before s10
        held_out = {name: speakers[name] for name in names[_HELD_OUT - 1 :: _HELD_OUT]}
        honest = {name: _shuffled(speakers[name], random) for name in names if name not in held_out}
        for name in [name for name, lot in honest.items() if len(lot) < MIN_ITEMS]:
            note(f"{name}: left out, since a stranger cannot submit fewer than {MIN_ITEMS} clips")
            del honest[name]
        if not held_out or len(honest) < 2:
            raise InvalidDataError("too few speakers", expected=f"{_HELD_OUT} with at least {MIN_ITEMS} clips each")
        reference = honest.pop(max(honest, key=lambda name: len(honest[name])))

        # The cheat with wrong transcripts gets clips of its own, or it would be caught as a copier.
        spare: list[Utterance] = []
        for lot in honest.values():
            count = min(len(lot) // 8, len(lot) - MIN_ITEMS, _CHEAT_CLIPS - len(spare))
            spare += [lot.pop() for _ in range(count)]
        earlier = list(itertools.chain(*honest.values()))
        cheats = {}
        for name, change in (voices.NOISES | voices.COPIES).items():
            sources = [each for lot in (reference, earlier) for each in _shuffled(lot, random)[: _CHEAT_CLIPS // 2]]
            cheats[f"copies, {name}" if name in voices.COPIES else name] = voices.changed(sources, change, random)
        if len(spare) >= MIN_ITEMS:
            cheats["wrong transcripts"] = voices.mistranscribed(spare, random)
        return cls(reference, honest, cheats, held_out)

    def buy(self, models: ScoringModels, seed: int) -> tuple[list[Utterance], dict[str, list[float]]]:
        """Return the accepted utterances, and the pay of each new voice and each cheat in prices per item."""
        lots = [*self.honest.values(), *self.cheats.values()]
        scores = voices.score(self.reference, lots, models, seed)
        accepted: list[Utterance] = []
        pay = defaultdict(list)
        for name, lot, score in zip([*self.honest, *self.cheats], lots, scores, strict=True):
            note(f"{name}: {dict(Counter(reason or 'accepted' for reason in score.reasons))}")
            accepted += itertools.compress(lot, score.accepted)
            pay[NEW_VOICES if name in self.honest else name].append(voices.pay(score))
        return accepted, pay


def _shuffled(lot: Sequence[Utterance], random: np.random.Generator) -> list[Utterance]:
    return [lot[place] for place in random.permutation(len(lot))]


def train(utterances: Sequence[Utterance], folder: Path) -> Path:
    """Run the default job in a new folder, and return the path of its export."""
    data = voices.write_folder(utterances, folder / "data")
    client = Client(Config(home=folder / "home"), on_event=lambda event: note(event.message))
    client.train_locally(JobRequest(data=data), folder / "model")
    return folder / "model"


def word_errors(source: str | Path, speakers: Lots, **settings: Any) -> list[float]:
    """Return a model's word error rate for each speaker. The `settings` are those of `generate`."""
    processor = transformers.WhisperProcessor.from_pretrained(source)
    model: Any = transformers.WhisperForConditionalGeneration.from_pretrained(source)
    errors = []
    for lot in speakers.values():
        heard = []
        for start in range(0, len(lot), _BATCH):
            waveforms = [audio.to_waveform(each.clip) for each in lot[start : start + _BATCH]]
            inputs = processor(waveforms, sampling_rate=audio.SAMPLE_RATE, return_tensors="pt")
            heard += processor.batch_decode(model.generate(**inputs, **settings), skip_special_tokens=True)
        errors.append(word_error([each.text for each in lot], heard))
    return errors


def measure(case: str, campaign: SpeechCampaign, models: ScoringModels, seed: int) -> Iterator[result.Row]:
    """Yield the rows of one case as they become known."""

    def rows_of(contender: str, source: str | Path, **settings: Any) -> Iterator[result.Row]:
        errors = word_errors(source, campaign.held_out, **settings)
        yield result.row(case, contender, "worst_word_error", "", [max(errors)])
        yield result.row(case, contender, "word_error", "", errors)

    accepted, pay = campaign.buy(models, seed)
    for contender, values in pay.items():
        yield result.row(case, contender, "pay", "prices per item", values)
    with tempfile.TemporaryDirectory() as folder:
        bought = train(campaign.reference + accepted, Path(folder, "bought"))
        yield from rows_of("bought", bought)
        yield from rows_of("reference", train(campaign.reference, Path(folder, "reference")))
        chosen: Any = transformers.GenerationConfig.from_pretrained(bought)
    yield from rows_of("base", BASE_MODEL, language=chosen.language, max_length=chosen.max_length)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("archive", type=Path, metavar="ARCHIVE")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--seed", type=int, default=1, help="random seed for the cheats and the scorer")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args()
    MODE.announce()
    allocator.retain_freed_memory()
    located = locate_models(voices.VIEW, "", "", note)
    models = ScoringModels.load(read_located(located), voices.VIEW.modality)
    print(" " * 52 + f"{'min':>8}{'median':>8}{'max':>8}")
    rows = []
    for case in options.cases:
        if case == "sentences" and not shutil.which(voices.SYNTHESIZER):
            note(f"{case}: skipped; install {voices.SYNTHESIZER}")
            continue
        random = np.random.default_rng(options.seed)
        try:
            speakers = read_speakers(options.archive) if case == "speech" else synthesize_sentences(random)
            for row in measure(case, SpeechCampaign.draw(speakers, random), models, options.seed):
                print(
                    "{case:<11}{contender:<23}{metric:<18}{min:8.3f}{median:8.3f}{max:8.3f}".format(**row), flush=True
                )
                rows.append(row)
                result.write(options.json, "speech", rows, ("torch", "transformers"), mode=MODE)
        except HydraError as error:
            sys.exit(f"{case}: {error}")


if __name__ == "__main__":
    main()
