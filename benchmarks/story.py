"""The whole story: a group records its language on phones, checks the clips, and trains a recognizer on its laptops.

    python -m benchmarks.story ARCHIVE [--contenders group local] [--clips N] [--epochs N] [--keep FOLDER] [--json OUT]

ARCHIVE is a tar file as for `benchmarks.recognizer`. Both contenders train whisper-tiny with Hydra's defaults on the
archive's folder `train`. Their exports are converted as their cards say, and scored on `test` in faster-whisper.

- `group` starts a host, and opens a campaign on the archive's sentences. Thirty scripted phones answer with the
  archive's recordings, of which a tenth is spoiled. Each person then listens to twenty clips, the most doubted first.
  The organizer drops nothing by hand. Three members train on what is kept, each behind its own router, with an uplink
  of 20 Mbit/s. See `benchmarks.support.speakers` and `harness.hosted_group`.
- `local` is `job create --local` on the unspoiled recordings: what one person could do who already had them.

If the archive has one speaker, so do the thirty people. The benchmark then says nothing about new voices. All computers
share this machine's cores, so the times are not those of real laptops. It needs root, nftables and miniupnpd.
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

import msgspec
import pyarrow.parquet
import transformers
from huggingface_hub import snapshot_download

from benchmarks.recognizer import note, train_with_hydra
from benchmarks.support import result
from benchmarks.support.speakers import CAMPAIGN, Notes, sentence_key
from harness import hosted_group, recognizers
from harness.error_rates import character_error, word_error
from harness.hosted_group import Computer, Group, finish
from hydra_node.models.recipe import SPEECH_MODEL

MODE = result.Mode.PAID
PEOPLE = 30
PATIENCE_SECONDS = 8 * 3600.0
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


def collect(group: Group, link: str, recordings: Path) -> Iterator[Figure]:
    """Open a campaign, let the people record and listen, and close it. Yield what became of the spoiled clips."""
    home = group.home(Computer.HOST)
    sentences = recognizers.list_recordings(recordings).texts
    (home / "sentences.txt").write_text("\n".join(sentences), encoding="utf-8")
    size = ("--hours", "3", "--items", str(max(100, len(sentences))))
    group.run(Computer.HOST, "campaign", "create", "--prompts", "sentences.txt", *size, "--no-wait")

    def on_phones(*arguments: str) -> dict[str, hosted_group.Event]:
        command = [sys.executable, "-m", "benchmarks.support.speakers", *arguments]
        return finish(group.spawn(Computer.HOST, command), PATIENCE_SECONDS)

    note("the people record")
    on_phones("record", link, str(recordings), "notes.json", "--people", str(PEOPLE))
    notes = msgspec.json.decode((home / "notes.json").read_bytes(), type=Notes)
    note("the people listen")
    group.run(Computer.HOST, "people", "confirm")
    votes = on_phones("listen", "notes.json")["listened"]["votes"]
    note("the organizer closes the campaign")
    group.run(Computer.HOST, "job", "cancel", str(CAMPAIGN))
    pull = group.start(Computer.HOST, "dataset", "pull", f"campaign:{CAMPAIGN}", "--out", "kept.parquet")
    finish(pull, PATIENCE_SECONDS)

    kept = {sentence_key(text) for text in pyarrow.parquet.read_table(home / "kept.parquet")["text"].to_pylist()}
    spoiled_kept = len(kept & set(notes.spoiled))
    yield "clips", "clips", notes.clips
    yield "votes", "votes", votes
    yield "spoiled", "clips", len(notes.spoiled)
    yield "spoiled_kept", "clips", spoiled_kept
    yield "unspoiled_lost", "clips", notes.clips - len(notes.spoiled) - (len(kept) - spoiled_kept)


def train_as_a_group(recordings: Path, export: Path, epochs: float | None) -> Iterator[Figure]:
    """Play the story in a new folder beside the `export`, and yield its figures."""
    folder = export.with_name("computers")
    folder.mkdir()
    with hosted_group.group(folder) as group:
        started = time.monotonic()
        invitation = group.set_up()
        yield from collect(group, invitation["page_link_by_address"], recordings)
        collected = time.monotonic()
        yield "collection_seconds", "s", collected - started

        note("the members train")
        length = ("--epochs", str(epochs)) if epochs else ()
        request = ("--data", f"campaign:{CAMPAIGN}", "--out", str(export), *length)
        finish(group.start(Computer.HOST, "job", "create", *request), PATIENCE_SECONDS)
        yield "training_seconds", "s", time.monotonic() - collected


def measure(contender: Contender, data: Path, export: Path, epochs: float | None) -> Iterator[Figure]:
    """Train one contender on the unpacked archive `data`, and score its `export`."""
    if contender is Contender.GROUP:
        yield from train_as_a_group(data / "train", export, epochs)
    else:
        started = time.monotonic()
        train_with_hydra(data / "train", export, epochs)
        yield "training_seconds", "s", time.monotonic() - started
    test = recognizers.list_recordings(data / "test")
    as_on_the_card, _ = recognizers.in_faster_whisper(export)
    heard = as_on_the_card(test.paths)
    yield "character_error", "", character_error(test.texts, heard)
    yield "word_error", "", word_error(test.texts, heard)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("archive", type=Path, metavar="ARCHIVE")
    parser.add_argument("--contenders", nargs="+", type=Contender, default=list(Contender))
    parser.add_argument("--clips", type=int, help="use only so many of the training recordings")
    parser.add_argument("--epochs", type=float, help="passes over the training clips, instead of the default")
    parser.add_argument("--keep", type=Path, help="keep the exports and the computers' files in this new folder")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args()
    MODE.announce()
    transformers.logging.set_verbosity_error()
    snapshot_download(SPEECH_MODEL, allow_patterns=["*.json", "*.txt", "*.safetensors"])  # the homes have no internet
    rows = []
    with contextlib.ExitStack() as stack:
        scratch = Path(options.keep or stack.enter_context(tempfile.TemporaryDirectory())).absolute()
        data = recognizers.unpack(options.archive, scratch / "data")
        if options.clips:
            keep_first_clips(data / "train", options.clips)
        for contender in options.contenders:
            for metric, unit, value in measure(contender, data, scratch / contender, options.epochs):
                print(f"{contender:<8}{metric:<22}{value:10.3f} {unit}", flush=True)
                rows.append(result.row(options.archive.name, contender, metric, unit, [value]))
                result.write(options.json, "story", rows, ("torch", "transformers", "faster-whisper"), mode=MODE)


if __name__ == "__main__":
    main()
