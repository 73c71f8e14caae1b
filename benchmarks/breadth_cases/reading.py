"""Each kind of data becomes a dataset, and a dataset becomes a file again."""

import math
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path

from benchmarks.breadth_cases import inputs
from benchmarks.breadth_cases.case import Case, Commands
from benchmarks.breadth_cases.workspace import Workspace, hydra

_PANDAS = "import pandas, sys; pandas.{}.to_parquet(sys.argv[2])"
_READ = {
    ".csv": "read_csv(sys.argv[1])",
    ".jsonl": "read_json(sys.argv[1], lines=True)",
    ".parquet": "read_parquet(sys.argv[1])",
    ".xlsx": "read_excel(sys.argv[1])",
}
_FROM_PYTHON = "import hydra_node, pandas, sys; hydra_node.Client().create_dataset(pandas.read_csv(sys.argv[1]))"
_PILLOW = """
import pathlib, sys, PIL.Image
for path in pathlib.Path(sys.argv[1]).rglob("*.jpg"):
    PIL.Image.open(path).load()
"""
_PYAV = """
import av, pathlib, sys
for path in pathlib.Path(sys.argv[1]).glob("*.ogg"):
    with av.open(path) as file:
        resampler = av.AudioResampler("s16", "mono", 16000)
        [part.to_ndarray() for frame in file.decode(audio=0) for part in resampler.resample(frame)]
"""


def _create(source: Path) -> list:
    return hydra("dataset", "create", source, "--personal-data", "skip")


def _pandas(work: Workspace, source: Path) -> list:
    return ["-c", _PANDAS.format(_READ[source.suffix]), source, work.new_path(".parquet")]


def _table_case(name: str, make: Callable[[Workspace, int], Path], usual: int, max_ratio: float = math.inf) -> Case:
    def prepare(work: Workspace, rows: int) -> Commands:
        """`dataset create`, against pandas, which reads the file and writes Parquet."""
        return {"hydra": _create(make(work, rows)), "baseline": _pandas(work, make(work, rows))}

    return Case(name, prepare, usual, max_ratio=max_ratio)


def read_frame(work: Workspace, rows: int) -> Commands:
    """`Client.create_dataset` with a DataFrame, against its `to_parquet`."""
    source = inputs.table(work, rows)
    return {"hydra": ["-c", _FROM_PYTHON, source], "baseline": _pandas(work, source)}


def read_photos(work: Workspace, count: int) -> Commands:
    """`dataset create`, against decoding each photo with Pillow."""
    return {"hydra": _create(inputs.photos(work, count)), "baseline": ["-c", _PILLOW, inputs.photos(work, count)]}


def read_speech(work: Workspace, minutes: int) -> Commands:
    """`dataset create`, against decoding and resampling each clip with PyAV."""
    return {"hydra": _create(inputs.speech(work, minutes)), "baseline": ["-c", _PYAV, inputs.speech(work, minutes)]}


def _pull_case(name: str, make: Callable[[Workspace, int], Path], usual: int, unit: str, suffix: str) -> Case:
    def prepare(work: Workspace, size: int) -> Commands:
        """`dataset pull` of a dataset that the node has."""
        work.cost_of(_create(make(work, size)))
        [cid] = re.findall(r"^dataset (baf\w+)", work.latest_output(), re.MULTILINE)
        return {"hydra": hydra("dataset", "pull", cid, "--out", work.new_path(suffix))}

    return Case(name, prepare, usual, unit)


CASES = (
    _table_case("read-table", inputs.table, 100_000, max_ratio=5),
    _table_case("read-mixed-table", inputs.mixed_table, 100_000, max_ratio=5),
    _table_case("read-parquet", partial(inputs.table, suffix=".parquet"), 100_000),
    _table_case("read-workbook", partial(inputs.table, suffix=".xlsx"), 5000),
    _table_case("read-texts", inputs.texts, 10_000),
    _table_case("read-json-lines", partial(inputs.texts, suffix=".jsonl"), 10_000),
    Case("read-frame", read_frame, 100_000),
    Case("read-photos", read_photos, 1000, "photos"),
    Case("read-speech", read_speech, 60, "minutes"),
    _pull_case("pull-table", inputs.table, 100_000, "rows", ".parquet"),
    _pull_case("pull-texts", inputs.texts, 10_000, "rows", ""),
    _pull_case("pull-photos", inputs.photos, 1000, "photos", ""),
    _pull_case("pull-speech", inputs.speech, 60, "minutes", ""),
)
