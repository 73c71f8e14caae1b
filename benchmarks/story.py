"""The whole story: ELAN files and phones make a recognizer, and corrections of its drafts make the next one.

    python -m benchmarks.story ARCHIVE [--contenders group local] [--clips 1200] [--keep FOLDER] [--json OUT]

ARCHIVE is a tar file as for `benchmarks.recognizer`, whose folder `test` has a speaker who is not in `train`.

- `group` follows docs/tutorials/speech.md. The organizer starts a host, and does everything else on its page, in
  Chromium. Half of the clips are an archive with ELAN files. Thirty phones send the others, of which a tenth is
  spoiled, and each person listens to twenty. Three members train the default job, each behind its own router, with an
  uplink of 20 Mbit/s. That is the `first` model. It drafts half of the new speaker's sentences, people correct the
  drafts, and the members adapt it in a quick job. That is the `second` model. See `benchmarks.support.weekend`.
- `local` is `job create --local` on the same clips with none spoiled: what one person who had them could do.

The three exports are scored with the code on their cards, for each speaker, on the same test clips. None of those has
a sentence that was trained on or drafted. See `benchmarks.support.fieldwork`. `first` and `local` are also scored on
the `whole test`, which is that of `benchmarks.recognizer`.

`--keep` keeps the exports, the computers' files and the screenshots. After an interruption, the same command goes on
with the step that was not finished, and a job goes on from its checkpoint. Only the recording cannot be taken up again.
For a trial, `--clips 80 --epochs 1 --model FOLDER` puts a tiny w2v-BERT in place of the published one. The Whisper
that the first job has to beat is then tiny and random.

The thirty people have the few voices of the archive. All computers share this machine's cores, so the times are not
those of real laptops. They run the Hydra of this interpreter, and need root, Chromium, nftables and miniupnpd.
"""

import argparse
import contextlib
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import StrEnum, auto
from functools import partial
from pathlib import Path

import msgspec
import transformers
from huggingface_hub.constants import HF_HUB_CACHE
from huggingface_hub.file_download import repo_folder_name

import hydra_node
from benchmarks.recognizer import error_rows, run_job
from benchmarks.support import result
from benchmarks.support.fieldwork import Fieldwork, divide
from benchmarks.support.weekend import Counts, Weekend, new_weekend
from harness import recognizers
from harness.recognizers import Recordings
from hydra_node.models.huggingface import base_model
from hydra_node.models.recipe import SMALL_SPEECH_MODEL, SPEECH_MODEL
from hydra_node.system import filesystem, processes

MODE = result.Mode.PAID
WHOLE_TEST = "whole test"
STEPS = (
    Weekend.start_collection,
    Weekend.record,
    Weekend.confirm_people,
    Weekend.listen,
    Weekend.close_collection,
    Weekend.start_first_job,
    Weekend.train_first_model,
    Weekend.add_interview,
    Weekend.draft,
    Weekend.correct,
    Weekend.start_second_job,
    Weekend.train_second_model,
)
_TRAINED_FOR_EACH_TESTED = 6  # so that a trial also has a short test, and an hour has the whole one


class Contender(StrEnum):
    GROUP = auto()
    LOCAL = auto()


class Progress:
    """The figures of the finished steps, which are saved in a `file`.

    Raises:
        SystemExit: The file is that of a run with other `settings`.
    """

    def __init__(self, file: Path, settings: str) -> None:
        self._file, self._settings = file, settings
        self.figures: dict[str, Counts] = {}
        if file.exists():
            earlier, self.figures = msgspec.json.decode(file.read_bytes(), type=tuple[str, dict[str, Counts]])
            if earlier != settings:
                sys.exit(f"{file.parent} has a run with {earlier}; repeat those options, or name another folder")

    def take(self, name: str, step: Callable[[], Counts | None]) -> None:
        """Run a `step` unless it is finished, and save its figures with its seconds."""
        if name not in self.figures:
            print(time.strftime("%H:%M"), name.replace("_", " "), file=sys.stderr)
            started = time.monotonic()
            self.figures[name] = (step() or {}) | {f"{name}_seconds": time.monotonic() - started}
            filesystem.write_private(self._file, msgspec.json.encode([self._settings, self.figures]))

    def rows(self, case: str, contender: str, names: Sequence[str]) -> Iterator[result.Row]:
        """Yield the figures of the steps with these `names`."""
        for metric, value in (each for name in names for each in self.figures[name].items()):
            yield result.row(case, contender, metric, "s" if metric.endswith("_seconds") else "", [value])


def cache_of_models(stand_in: Path | None, folder: Path) -> Path:
    """Return a cache of the Hub with the speech models, since the homes have no internet.

    The organizer's page takes no model of one's own, so a `stand_in` gets the default's name in the cache `folder`.
    """
    whisper, _ = base_model.locate(SMALL_SPEECH_MODEL, print)
    if stand_in is None:
        base_model.locate(SPEECH_MODEL, print)
        return Path(HF_HUB_CACHE)
    _add_to_cache(stand_in, SPEECH_MODEL, folder)
    _add_to_cache(whisper, SMALL_SPEECH_MODEL, folder)
    return folder


def randomize_whisper(cache: Path) -> None:
    """Make the Whisper in a trial's cache tiny and random, or it would beat the stand-in, and be exported instead."""
    folder = _snapshot(SMALL_SPEECH_MODEL, cache)
    sizes = {"layers": 1, "attention_heads": 2, "ffn_dim": 32}
    halves = {f"{half}_{name}": size for half in ("encoder", "decoder") for name, size in sizes.items()}
    transformers.set_seed(0)
    model = transformers.WhisperForConditionalGeneration(
        transformers.WhisperConfig.from_pretrained(folder, d_model=32, **halves)
    )
    model.generation_config = transformers.GenerationConfig.from_pretrained(folder)
    model.save_pretrained(folder)


def _snapshot(name: str, cache: Path) -> Path:
    return cache / repo_folder_name(repo_id=name, repo_type="model") / "snapshots" / ("0" * 40)


def _add_to_cache(model: Path, name: str, cache: Path) -> None:
    snapshot = _snapshot(name, cache)
    branch = snapshot.parents[1] / "refs/main"
    if not branch.exists():
        shutil.copytree(model, snapshot, dirs_exist_ok=True, copy_function=shutil.copyfile)
        branch.parent.mkdir(exist_ok=True)
        branch.write_text(snapshot.name)


def train_locally(data: Path, export: Path, options: argparse.Namespace) -> None:
    length = ["--epochs", options.epochs] if options.epochs else []
    run_job(["--data", data, *length, *(["--model", options.model] if options.model else [])], export)


def score(contender: str, export: Path, tests: Mapping[str, Recordings]) -> Iterator[result.Row]:
    """Yield the errors of a contender's export on the `tests`, which are given by case."""
    print(time.strftime("%H:%M"), "score", contender, file=sys.stderr)
    paths = sorted({path for test in tests.values() for path in test.paths})
    heard = dict(zip(paths, recognizers.exported(export)(paths), strict=True))
    for case, test in tests.items():
        yield from error_rows(case, contender, test, [heard[path] for path in test.paths])


def measure(options: argparse.Namespace, folder: Path) -> Iterator[result.Row]:
    """Take the steps that the run in a `folder` has not finished, and yield the figures of all."""
    case, epochs = options.archive.name, options.epochs
    settings = f"{case} --clips {options.clips} --epochs {epochs} --model {options.model}"
    progress = Progress(folder / "progress.json", settings)
    data = recognizers.unpack(options.archive, folder / "data")
    recognizers.keep_first(data / "train", options.clips)
    train, test = (recognizers.list_recordings(data / split) for split in ("train", "test"))
    division = divide(train, test, options.clips // _TRAINED_FOR_EACH_TESTED)
    for speaker in sorted(set(division.test.speakers)):
        yield result.row(f"{case} {speaker}", "all", "test_clips", "", [division.test.speakers.count(speaker)])
    tests = {case: division.test, WHOLE_TEST: test}

    if Contender.GROUP in options.contenders:
        fieldwork = Fieldwork(folder / "fieldwork")
        progress.take("prepare_recordings", partial(fieldwork.write, division))
        if STEPS[-1].__name__ not in progress.figures:
            models = cache_of_models(options.model, folder / "models")
            with new_weekend(fieldwork, folder, models, epochs) as weekend:
                for step in STEPS:
                    if options.model and step is Weekend.start_first_job:
                        randomize_whisper(models)
                    progress.take(step.__name__, partial(step, weekend))
        yield from progress.rows(case, Contender.GROUP, [step.__name__ for step in STEPS])
        yield from score("group, first", folder / "first", tests)
        yield from score("group, second", folder / "second", {case: division.test})
    if Contender.LOCAL in options.contenders:
        progress.take("train_locally", partial(train_locally, data / "train", folder / "local", options))
        yield from progress.rows(case, Contender.LOCAL, ["train_locally"])
        yield from score(Contender.LOCAL, folder / "local", tests)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("archive", type=Path, metavar="ARCHIVE")
    parser.add_argument("--contenders", nargs="+", type=Contender, default=list(Contender))
    parser.add_argument("--clips", type=int, default=1200, metavar="N", help="train on the first N rows")
    parser.add_argument("--epochs", type=float, help="passes of each job over its clips")
    parser.add_argument("--model", type=Path, metavar="FOLDER", help="a w2v-BERT in place of the published one")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep all files there, or go on with its run")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args(arguments)
    MODE.announce()
    print(f"Hydra is that in {Path(hydra_node.__file__).parent}", flush=True)
    transformers.logging.set_verbosity_error()
    rows = []
    with contextlib.ExitStack() as stack:
        folder = Path(options.keep or stack.enter_context(tempfile.TemporaryDirectory())).absolute()
        for row in measure(options, folder):
            print("{case:<26}{contender:<16}{metric:<30}{median:10.3f} {unit}".format(**row), flush=True)
            rows.append(row)
            result.write(options.json, "story", rows, ("torch", "transformers"), mode=MODE)


if __name__ == "__main__":
    processes.on_stop_request(signal.default_int_handler)  # so that the emulated computers are switched off
    main()
