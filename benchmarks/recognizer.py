"""Speech recognizers from one machine: their errors on unseen clips, and what they cost to train.

    python -m benchmarks.recognizer ARCHIVE [--clips N] [--contenders hydra quick whisper plain] [--json OUT]

ARCHIVE is a tar file with the folders `train` and `test`, each of which has recordings and a metadata.csv with the
columns `file_name` and `text`. Its name is the case. If `test` has the column `speaker`, each speaker also has a case.

- `hydra` is the export of `job create --local`, decoded by the code on its card. It holds out a part of `train`.
- `quick` is that of the same command with `--quick`, and `whisper` with `--model openai/whisper-tiny`.
- `plain` is the usual recipe of transformers and PEFT for the whole encoder. See `benchmarks.support.plain_recognizer`.

Each contender has one thread, and begins with an empty cache. `cpu_seconds` of Hydra's jobs cover the whole command:
imports, the plan, the validation curve, the transcripts of the held-out clips, and the export. Those of `plain` cover
loading, features and training. Neither includes the test set. `pass_cpu_seconds` divide Hydra's whole time by its
passes over the training clips, and only the time of `plain`'s steps by its passes.

`--in-use` adds the character error of an export in other uses, as contenders such as `hydra, delayed`. See
`harness.recognizers.errors_in_use`. With `--out`, a repeated command does not train the finished contenders again.
"""

import argparse
import json
import re
import tempfile
import time
from collections.abc import Iterator
from enum import StrEnum, auto
from pathlib import Path

import torch
import transformers

from benchmarks.support import plain_recognizer, process_cost, result
from harness import recognizers
from harness.error_rates import character_error, word_error
from harness.recognizers import Recordings
from hydra_node.models.recipe import SMALL_SPEECH_MODEL
from hydra_node.system import allocator

MODE = result.Mode.LOCAL
UNITS = {"cpu_seconds": "s", "seconds": "s", "pass_cpu_seconds": "s", "peak_bytes": "B"}


class Contender(StrEnum):
    HYDRA = auto()
    QUICK = auto()
    WHISPER = auto()
    PLAIN = auto()


FLAGS = {Contender.HYDRA: [], Contender.QUICK: ["--quick"], Contender.WHISPER: ["--model", SMALL_SPEECH_MODEL]}


def run_job(arguments: list, export: Path, **environment: str) -> dict[str, float]:
    """Run a local job in a new home, and return what it cost, by metric."""
    command = ["-m", "hydra_node", "job", "create", "--local", *arguments, "--out", export]
    with tempfile.TemporaryDirectory() as home:
        return process_cost.of_python(command, environment | {"HYDRA_HOME": home})


def train_with_hydra(arguments: list, export: Path, clips: int) -> dict[str, float]:
    """Run a job on so many `clips` with one thread, unless it has been run, and return what it cost, by metric."""
    record = export.with_suffix(".json")
    if not record.exists():
        record.write_text(json.dumps(run_job(arguments, export, HYDRA_THREADS="1", OMP_NUM_THREADS="1")))
    costs = json.loads(record.read_text())
    return costs | {"pass_cpu_seconds": costs["cpu_seconds"] / passes_taken(export, clips)}


def passes_taken(export: Path, clips: int) -> float:
    """Return how often a job on so many `clips` has seen each of those that it did not hold out."""
    card = (export / "README.md").read_text(encoding="utf-8").replace(",", "")
    [batch] = re.findall(r"^- Training: \d+ steps of (\d+) samples", card, re.MULTILINE)
    steps = max(map(int, re.findall(r"^\| \**(\d+)", card, re.MULTILINE)))
    held_out = json.loads((export / "metrics.json").read_bytes())["after"]["samples"]
    return steps * int(batch) / (clips - held_out)


def error_rows(case: str, contender: str, test: Recordings, heard: list[str]) -> Iterator[result.Row]:
    """Yield the errors of the transcripts `heard` on the whole test, and for each of its speakers."""
    groups = {case: range(len(heard))} | {
        f"{case} {speaker}": [row for row, each in enumerate(test.speakers) if each == speaker]
        for speaker in sorted(set(test.speakers) - {""})
    }
    for name, rows in groups.items():
        texts = [test.texts[row] for row in rows], [heard[row] for row in rows]
        yield result.row(name, contender, "character_error", "", [character_error(*texts)])
        yield result.row(name, contender, "word_error", "", [word_error(*texts)])


def measure(contender: Contender, options: argparse.Namespace, data: Path, scratch: Path) -> Iterator[result.Row]:
    """Train and score one contender on the unpacked archive `data`."""
    case = options.archive.name
    export = (options.out or scratch) / contender
    train, test = (recognizers.list_recordings(data / split) for split in ("train", "test"))
    if contender is Contender.PLAIN:
        started = time.process_time()
        recognize, pass_seconds = plain_recognizer.train(train, options.epochs, options.plain_steps)
        costs = {"pass_cpu_seconds": pass_seconds}
        if options.plain_steps is None:
            costs["cpu_seconds"] = time.process_time() - started
    else:
        chosen = {"epochs": options.epochs, "weight-bits": options.weight_bits}
        flags = [f"--{name}={value}" for name, value in chosen.items() if value]
        costs = train_with_hydra(["--data", data / "train", *FLAGS[contender], *flags], export, len(train.paths))
        recognize = recognizers.exported(export)
    for metric, value in costs.items():
        yield result.row(case, contender, metric, UNITS[metric], [value])
    if "cpu_seconds" in costs:
        yield from error_rows(case, contender, test, recognize(test.paths))
    if options.in_use and contender is not Contender.PLAIN:
        for use, error in recognizers.errors_in_use(export, test, scratch).items():
            yield result.row(case, f"{contender}, {use}", "character_error", "", [error])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("archive", type=Path, metavar="ARCHIVE")
    parser.add_argument("--clips", type=int, metavar="N", help="train on the first N rows")
    parser.add_argument("--epochs", type=float, help="passes over the training clips")
    parser.add_argument("--weight-bits", type=int, help="of the frozen weights")
    parser.add_argument("--contenders", nargs="+", type=Contender, default=list(Contender))
    parser.add_argument("--plain-steps", type=int, metavar="N", help="only time N steps of `plain`")
    parser.add_argument("--in-use", action="store_true", help="also try delays, a long recording and another runtime")
    parser.add_argument("--out", type=Path, help="keep Hydra's exports in this folder")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args()
    MODE.announce()
    allocator.retain_freed_memory()
    torch.set_num_threads(1)
    transformers.logging.set_verbosity_error()
    if options.out:
        options.out = options.out.absolute()
        options.out.mkdir(parents=True, exist_ok=True)
    rows = []
    with tempfile.TemporaryDirectory() as scratch:
        data = recognizers.unpack(options.archive, Path(scratch, "data"))
        recognizers.keep_first(data / "train", options.clips)
        for contender in options.contenders:
            for row in measure(contender, options, data, Path(scratch)):
                print("{case:<28}{contender:<34}{metric:<17}{median:14.3f}".format(**row), flush=True)
                rows.append(row)
                result.write(options.json, "recognizer", rows, ("torch", "transformers", "peft"), mode=MODE)


if __name__ == "__main__":
    main()
