"""A speech recognizer from one machine, beside the usual recipe of transformers and PEFT.

    python -m benchmarks.recognizer ARCHIVE [--epochs N] [--contenders base hydra plain] [--in-use] [--json OUT]

ARCHIVE is a tar file with the folders `train` and `test`, each of which has recordings and a metadata.csv with the
columns `file_name` and `text`. Its name is the case. Every contender is whisper-tiny, and is scored on `test`.

- `base` is the published model, told the language that it hears most often.
- `hydra` is the export of `job create --local`, decoded by the code on its card. Without `--epochs`, the job has its
  default length. It holds out a part of `train`.
- `plain` trains LoRA adapters on all of `train`, with windows of 30 seconds. Its default is five epochs.

`cpu_seconds` of `hydra` cover the whole command: imports, the plan, the validation curve, the transcripts of the
held-out clips by both models, and the export. Those of `plain` cover loading, features and training. Neither includes
the test set. `plain` uses one thread, with which torch takes the least CPU time, and `hydra` uses all cores.

`--in-use` adds the character error of Hydra's export in other uses, as contenders such as `hydra, delayed`. See
`harness.recognizers.errors_in_use`.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from enum import StrEnum, auto
from pathlib import Path

import torch
import transformers

from benchmarks.support import result
from harness import recognizers
from harness.error_rates import character_error, word_error
from harness.recognizers import Recognizer
from hydra_node.evaluation.transcripts import repeats_itself
from hydra_node.system import allocator

MODE = result.Mode.LOCAL
PLAIN_EPOCHS = 5


class Contender(StrEnum):
    BASE = auto()
    HYDRA = auto()
    PLAIN = auto()


def note(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def cpu_seconds() -> float:
    """Return the CPU time of this process and of its children that have ended."""
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


def train_with_hydra(data: Path, export: Path, epochs: float | None) -> None:
    length = ["--epochs", str(epochs)] if epochs else []
    command: list[str | Path] = [
        Path(sys.executable).with_name("hydra-node"),
        "job",
        "create",
        "--local",
        "--data",
        data,
        "--out",
        export,
    ]
    with tempfile.TemporaryDirectory() as home:
        subprocess.run([*command, *length], check=True, stdout=sys.stderr, env=os.environ | {"HYDRA_HOME": home})


def measure(contender: Contender, options: argparse.Namespace, data: Path, scratch: Path) -> Iterator[result.Row]:
    """Train and score one contender on the unpacked archive `data`."""
    case = options.archive.name
    export = options.out or scratch / "model"
    started = cpu_seconds()
    recognize: Recognizer
    if contender is Contender.HYDRA:
        train_with_hydra(data / "train", export, options.epochs)
        seconds = cpu_seconds() - started
        recognize = recognizers.exported(export)
    else:
        epochs = 0 if contender is Contender.BASE else options.epochs or PLAIN_EPOCHS
        recognize = recognizers.train_plainly(recognizers.list_recordings(data / "train"), epochs, note)
        seconds = cpu_seconds() - started if epochs else 0.0
    yield result.row(case, contender, "cpu_seconds", "s", [seconds])

    test = recognizers.list_recordings(data / "test")
    heard = recognize(test.paths)
    yield result.row(case, contender, "character_error", "", [character_error(test.texts, heard)])
    yield result.row(case, contender, "word_error", "", [word_error(test.texts, heard)])
    yield result.row(case, contender, "loops", "clips", [sum(map(repeats_itself, test.texts, heard))])
    if contender is Contender.HYDRA and options.in_use:
        for use, error in recognizers.errors_in_use(export, test, scratch).items():
            yield result.row(case, f"hydra, {use}", "character_error", "", [error])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("archive", type=Path, metavar="ARCHIVE")
    parser.add_argument("--epochs", type=float, help="passes over the training clips")
    parser.add_argument("--contenders", nargs="+", type=Contender, default=list(Contender))
    parser.add_argument("--in-use", action="store_true", help="also try delays, a long recording and faster-whisper")
    parser.add_argument("--out", type=Path, help="keep Hydra's export in this new folder")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args()
    MODE.announce()
    allocator.retain_freed_memory()
    torch.set_num_threads(1)
    transformers.logging.set_verbosity_error()
    rows = []
    with tempfile.TemporaryDirectory() as scratch:
        data = recognizers.unpack(options.archive, Path(scratch, "data"))
        for contender in options.contenders:
            for row in measure(contender, options, data, Path(scratch)):
                print("{case:<24}{contender:<34}{metric:<17}{median:10.3f}".format(**row), flush=True)
                rows.append(row)
                result.write(options.json, "recognizer", rows, ("torch", "transformers", "peft"), mode=MODE)


if __name__ == "__main__":
    main()
