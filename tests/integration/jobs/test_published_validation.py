"""What a job publishes suffices to compare its model with the baseline, and quotes none of its rows."""

import msgspec
import pytest

from hydra_node import JobRequest, TrainingOptions
from hydra_node.compute.engine.state import checkpoint_buffers
from hydra_node.compute.inputs import open_program
from hydra_node.evaluation.metrics import Prediction
from hydra_node.evaluation.results import Validation
from hydra_node.jobs.candidates import open_candidates
from hydra_node.jobs.inputs import JobInputs
from hydra_node.jobs.planning.plan import plan
from hydra_node.jobs.trained_model import TrainedModel
from hydra_node.jobs.validation import fetch_validation, publish_validation
from hydra_node.models.saving import VALIDATION_FILE
from tests.integration.jobs.test_baselines import reviews, table
from tests.support.data import save_table
from tests.support.ipfs.datasets import picture, write_files
from tests.support.training.pretrained import save_model


def photos(folder):
    write_files(folder / "photos", {f"{'ab'[n % 2]}/{n}.png": picture(f"#{n:02}0{n % 2 * 9}00") for n in range(60)})
    return folder / "photos"


def parquet(frame):
    return lambda folder: save_table(folder / "rows.parquet", frame)


TEXTS = reviews(120, 1)
KINDS = {
    "classes": ("", parquet(table(lambda rows: rows.x.gt(0).map({True: "up", False: "down"}), 200, 1))),
    "one held-out class": ("", parquet(table(lambda rows: ["rare"] * 2 + ["common"] * 98, 100, 1))),
    "numbers": ("", parquet(table(lambda rows: 10 * rows.x + rows.y, 200, 1))),
    "another script": ("bert", parquet(reviews(120, 1, ("ጥሩ", "መጥፎ", "መካከለኛ")))),
    "photos": ("vit", photos),
    "answers": ("gpt2", parquet(TEXTS.rename(columns={"text": "prompt", "label": "completion"}))),
    "long texts": ("gpt2", parquet(TEXTS[["text"]].assign(text=(TEXTS.text + " good bad ") * 9))),
}


@pytest.mark.parametrize("kind", KINDS)
def test_the_published_files_give_the_same_comparison_as_the_sponsors_rows(ipfs, tmp_path, monkeypatch, kind) -> None:
    architecture, write = KINDS[kind]
    for name in ("TEXT_MODEL", "PHOTO_MODEL", "CHAT_MODEL") if architecture else ():
        monkeypatch.setattr(f"hydra_node.jobs.planning.drafting.{name}", str(tmp_path / architecture))
    if architecture:
        save_model(architecture, tmp_path / architecture)
    data = write(tmp_path)
    request = JobRequest(data=data, training=TrainingOptions(steps=20, batch=8))
    planned, again = (plan(request, JobInputs({"data": str(data)}, []), ipfs, print) for _ in range(2))
    assert planned.spec.program == again.spec.program
    program = open_program(ipfs, planned.spec)
    checkpoint = ipfs.add(checkpoint_buffers(program, program.read_parameters() * 1.5, 1))

    def export(validation: Validation):
        with open_candidates(ipfs, TrainedModel(None, planned.spec, checkpoint, validation=validation)) as candidates:
            files = {each.name: each.read_bytes() for each in candidates.chosen_folder.iterdir()}
            return candidates.assessment, files

    on_rows = export(msgspec.structs.replace(planned.validation, positions=()))
    published = msgspec.structs.replace(fetch_validation(ipfs, planned.spec), dataset="on a machine that is off")
    assert on_rows[0] and published.may_export_baseline and export(published) == on_rows
    assert VALIDATION_FILE not in on_rows[1]


def test_the_record_names_no_speaker_and_no_label(tmp_path) -> None:
    predictions = (Prediction(4.0, 1, "70125.0", "70123.0"),)
    publish_validation(Validation(dataset="d", speaker_names=("Ama",), baseline_predictions=predictions), tmp_path)
    content = (tmp_path / VALIDATION_FILE).read_bytes()
    assert b"Ama" not in content and b"7012" not in content
