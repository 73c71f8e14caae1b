"""The whole story: a group records its language on phones, checks the clips, and trains a recognizer on its laptops.

    python -m benchmarks.story ARCHIVE [--contenders group local] [--clips N] [--keep FOLDER] [--json OUT]

ARCHIVE is a tar file as for `benchmarks.recognizer`. Both contenders train the quick job on the archive's folder
`train`. Their exports are scored on `test` with the code on their cards.

- `group` follows docs/tutorials/speech.md. The organizer starts a host, and does everything else on its page, in
  Chromium. Thirty phones answer the archive's sentences with its recordings, of which a tenth is spoiled. Each person
  then listens to twenty clips, the most doubted first. The organizer drops nothing by hand. Three members train the
  quick job, each behind its own router, with an uplink of 20 Mbit/s. See `benchmarks.support.weekend`.
- `local` is `job create --local --quick` on the unspoiled recordings: what one person who had them could do.

`--keep` keeps the exports, the computers' files and the tutorial's screenshots. `--clips` shortens the run for a trial.

If the archive has one speaker, so do the thirty people. The benchmark then says nothing about new voices. All computers
share this machine's cores, so the times are not those of real laptops. It needs root, Chromium, nftables and miniupnpd.
"""

import argparse
import contextlib
import csv
import sys
import tempfile
import time
from collections.abc import Iterator
from enum import StrEnum, auto
from pathlib import Path

import transformers

from benchmarks.recognizer import run_job
from benchmarks.support import result
from benchmarks.support.weekend import new_weekend
from harness import recognizers
from harness.error_rates import character_error, word_error
from hydra_node.models.huggingface import base_model
from hydra_node.models.recipe import SMALL_SPEECH_MODEL, SPEECH_MODEL

MODE = result.Mode.PAID
Figure = tuple[str, str, float]
"""A metric's name, its unit and its value."""


class Contender(StrEnum):
    GROUP = auto()
    LOCAL = auto()


def keep_first_clips(folder: Path, count: int) -> None:
    """Shorten the list of recordings in a folder, for a quick trial."""
    with (folder / "metadata.csv").open(encoding="utf-8-sig", newline="") as file:
        header_and_rows = list(csv.reader(file))[: 1 + count]
    with (folder / "metadata.csv").open("w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows(header_and_rows)


def train_as_a_group(data: Path, export: Path) -> Iterator[Figure]:
    """Play the story in the folder that holds the `export`, and yield its figures."""
    with new_weekend(data / "train", export.parent) as weekend:
        started = time.monotonic()
        weekend.start_collection()
        print("the people record", file=sys.stderr)
        weekend.record()
        print("the people listen", file=sys.stderr)
        yield "votes", "votes", weekend.listen()
        kept = weekend.close_collection()
        collected = time.monotonic()
        yield "collection_seconds", "s", collected - started

        notes = weekend.notes()
        yield "clips", "clips", len(notes.sentences)
        yield "spoiled", "clips", len(notes.spoiled)
        yield "spoiled_kept", "clips", len(kept & notes.spoiled.keys())
        yield "unspoiled_lost", "clips", len(notes.sentences - notes.spoiled.keys() - kept)

        print("the members train", file=sys.stderr)
        weekend.train()
        yield "training_seconds", "s", time.monotonic() - collected
        weekend.try_and_download(recognizers.list_recordings(data / "test").paths[0], export)


def measure(contender: Contender, data: Path, export: Path) -> Iterator[Figure]:
    """Train one contender on the unpacked archive `data`, and score its `export`."""
    if contender is Contender.GROUP:
        yield from train_as_a_group(data, export)
    else:
        started = time.monotonic()
        run_job(["--data", data / "train", "--quick"], export)
        yield "training_seconds", "s", time.monotonic() - started
    test = recognizers.list_recordings(data / "test")
    heard = recognizers.exported(export)(test.paths)
    yield "character_error", "", character_error(test.texts, heard)
    yield "word_error", "", word_error(test.texts, heard)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("archive", type=Path, metavar="ARCHIVE")
    parser.add_argument("--contenders", nargs="+", type=Contender, default=list(Contender))
    parser.add_argument("--clips", type=int, help="use only so many of the training recordings")
    parser.add_argument("--keep", type=Path, help="keep all files in this new folder")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args()
    MODE.announce()
    transformers.logging.set_verbosity_error()
    for model in (SPEECH_MODEL, SMALL_SPEECH_MODEL):
        base_model.locate(model, print)  # the homes have no internet
    rows = []
    with contextlib.ExitStack() as stack:
        scratch = Path(options.keep or stack.enter_context(tempfile.TemporaryDirectory())).absolute()
        data = recognizers.unpack(options.archive, scratch / "data")
        if options.clips:
            keep_first_clips(data / "train", options.clips)
        for contender in options.contenders:
            for metric, unit, value in measure(contender, data, scratch / contender):
                print(f"{contender:<8}{metric:<22}{value:10.3f} {unit}", flush=True)
                rows.append(result.row(options.archive.name, contender, metric, unit, [value]))
                result.write(options.json, "story", rows, ("torch", "transformers", "faster-whisper"), mode=MODE)


if __name__ == "__main__":
    main()
