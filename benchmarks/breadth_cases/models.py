"""Each kind of data gets a plan and a model, and the exported model is run."""

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from benchmarks.breadth_cases import inputs
from benchmarks.breadth_cases.case import Case, Commands
from benchmarks.breadth_cases.workspace import Workspace, hydra
from hydra_node.models.huggingface import base_model
from hydra_node.models.recipe import PHOTO_MODEL, SPEECH_MODEL, TEXT_MODEL

_SCIKIT_LEARN = """
import sys, pandas
from sklearn.model_selection import train_test_split
rows = pandas.read_csv(sys.argv[1])
labels = rows.pop("label")
if "text" in rows:
    from sklearn.feature_extraction.text import TfidfVectorizer
    from sklearn.svm import LinearSVC
    rows, model = TfidfVectorizer(analyzer="char_wb", ngram_range=(2, 5)).fit_transform(rows["text"]), LinearSVC()
else:
    from sklearn.ensemble import HistGradientBoostingClassifier
    model = HistGradientBoostingClassifier()
train, test, train_labels, test_labels = train_test_split(rows, labels, test_size=0.1, random_state=0)
print(model.fit(train, train_labels).score(test, test_labels))
"""
_FROM_PYTHON = "import sys, hydra_node as h; print(h.Client().plan_job(h.JobRequest(data=sys.argv[1])))"


class _Kind(NamedTuple):
    """A kind of data, with its default `model`, its `usual` size and the `least` size on which a job can train."""

    name: str
    make: Callable[[Workspace, int], Path]
    model: str
    usual: int
    least: int
    unit: str
    plan_seconds: float


_TABLE = _Kind("table", inputs.table, "mlp", 10_000, 1000, "rows", 10)
_TEXTS = _Kind("texts", inputs.texts, TEXT_MODEL, 10_000, 500, "rows", 10)
_PHOTOS = _Kind("photos", inputs.photos, PHOTO_MODEL, 1000, 50, "photos", 10)
_SPEECH = _Kind("speech", inputs.speech, SPEECH_MODEL, 60, 1, "minutes", 30)


def _compile_kernels(work: Workspace) -> None:
    work.cost_of(["-c", "from hydra_node.compute.exact.fused.executor import compile_machine; compile_machine()"])


def _job(work: Workspace, kind: _Kind, size: int, *options: object) -> list:
    work.once(_compile_kernels)
    if kind.model != "mlp":
        base_model.locate(kind.model, lambda _: None)
    return hydra("job", "create", "--data", kind.make(work, size), "--personal-data", "skip", *options)


def _one_step(work: Workspace, kind: _Kind, size: int, out: Path) -> list:
    """With a named model, the export is the trained model, even if the baseline is better."""
    return _job(work, kind, size, "--local", "--model", kind.model, "--steps", 1, "--out", out)


def _export(work: Workspace, kind: _Kind) -> Path:
    return work.input(f"model-{kind.name}", lambda out: work.cost_of(_one_step(work, kind, kind.least, out)))


def _cases_of(kind: _Kind) -> list[Case]:
    def plan(work: Workspace, size: int) -> Commands:
        """`job create --local --dry-run`. For tables and texts, the baseline trains and scores with scikit-learn."""
        baseline = {"baseline": ["-c", _SCIKIT_LEARN, kind.make(work, size)]} if kind.unit == "rows" else {}
        return {"hydra": _job(work, kind, size, "--local", "--dry-run"), **baseline}

    def plan_paid(work: Workspace, size: int) -> Commands:
        """`job create --dry-run`."""
        return {"hydra": _job(work, kind, size, "--dry-run")}

    def export(work: Workspace, size: int) -> Commands:
        """A local job of one step: its whole plan, its scores and its export."""
        return {"hydra": _one_step(work, kind, size, work.new_path())}

    def evaluate(work: Workspace, size: int) -> Commands:
        """`job evaluate` of an export on a test set."""
        return {"hydra": hydra("job", "evaluate", _export(work, kind), "--test", kind.make(work, size))}

    return [
        Case(f"plan-{kind.name}", plan, kind.usual, kind.unit, kind.plan_seconds),
        Case(f"plan-paid-{kind.name}", plan_paid, kind.usual, kind.unit, kind.plan_seconds),
        Case(f"export-{kind.name}", export, kind.usual, kind.unit),
        Case(f"evaluate-{kind.name}", evaluate, kind.usual // 10, kind.unit),
    ]


def plan_from_python(work: Workspace, rows: int) -> Commands:
    """`Client.plan_job` for a table."""
    work.once(_compile_kernels)
    return {"hydra": ["-c", _FROM_PYTHON, inputs.table(work, rows)]}


def predict_table(work: Workspace, rows: int) -> Commands:
    """An export's `predict.py` on a CSV file."""
    return {"hydra": [_export(work, _TABLE) / "predict.py", inputs.table(work, rows)]}


def predict_text(work: Workspace, _size: int) -> Commands:
    """An export's `predict.py` on one text, against transformers' pipeline."""
    pipeline = "import sys, transformers; print(transformers.pipeline('text-classification', sys.argv[1])(sys.argv[2]))"
    model, text = _export(work, _TEXTS), "My card has not arrived"
    return {"hydra": [model / "predict.py", text], "baseline": ["-c", pipeline, model, text]}


def predict_photos(work: Workspace, count: int) -> Commands:
    """An export's `predict.py` on some photos."""
    return {"hydra": [_export(work, _PHOTOS) / "predict.py", *inputs.photos(work, count).rglob("*.jpg")]}


def predict_speech(work: Workspace, minutes: int) -> Commands:
    """An export's `predict.py` on one long recording."""
    return {"hydra": [_export(work, _SPEECH) / "predict.py", inputs.long_recording(work, minutes)]}


def transcribe(work: Workspace, minutes: int) -> Commands:
    """`transcribe` on one long recording. `benchmarks.transcribe` compares it with transformers' pipeline."""
    options = ("--model", _export(work, _SPEECH), "--threads", 1, "--out", work.new_path())
    return {"hydra": hydra("transcribe", inputs.long_recording(work, minutes), *options)}


CASES = (
    *(case for kind in (_TABLE, _TEXTS, _PHOTOS, _SPEECH) for case in _cases_of(kind)),
    Case("plan-from-python", plan_from_python, _TABLE.usual, max_seconds=_TABLE.plan_seconds),
    Case("predict-table", predict_table, 10_000),
    Case("predict-text", predict_text),
    Case("predict-photos", predict_photos, 10, "photos"),
    Case("predict-speech", predict_speech, 1, "minutes"),
    Case("transcribe", transcribe, 1, "minutes"),
)
