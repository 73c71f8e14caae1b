"""A speech job admits browsers without changing what it learns, unless no tab has the memory for it."""

import json
from pathlib import Path

import pytest

from hydra_node.compute.engine import profiler
from hydra_node.events import Event
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.jobs.inputs import JobInputs
from hydra_node.jobs.planning import plan_report
from hydra_node.jobs.planning.plan import JobPlan, plan
from hydra_node.jobs.request import JobRequest
from hydra_node.models.options import TrainingOptions
from tests.support.recordings import recording, tone
from tests.support.training.pretrained import save_model

pytestmark = pytest.mark.slow


def planned(ipfs: IpfsClient, folder: Path, *, is_hosted: bool = True, **options) -> tuple[JobPlan, str]:
    """Return the plan for forty clips, and its main lines."""
    for number in range(40):
        (folder / f"{number}.wav").write_bytes(recording(tone(200 + 20 * number)))
    data = folder / "rows.json"
    data.write_text(json.dumps([{"audio": f"{number}.wav", "text": f"tone {number}"} for number in range(40)]))
    training = TrainingOptions(validation_split=0, lora=8, **options)
    request = JobRequest(model=save_model("whisper", folder / "model"), data=data, training=training)
    told: list[Event] = []
    found = plan(request, JobInputs({"rows": str(data)}, []), ipfs, told.append, is_hosted=is_hosted)
    return found, plan_report.report_unpriced_plan(request, found, told.append, "").message


def test_on_a_hosted_network_the_page_alone_can_start_the_job(ipfs: IpfsClient, tmp_path: Path) -> None:
    hosted, text = planned(ipfs, tmp_path)
    assert (hosted.spec.browsers, hosted.spec.min_trainers, hosted.spec.shares) == (True, 1, "rl")
    assert hosted.spec.global_batch == 16 and hosted.micro_batch == 1
    assert "laptops' browser tabs" in text

    public, _ = planned(ipfs, tmp_path, is_hosted=False)
    assert (public.spec.browsers, public.spec.min_trainers) == (True, 2)
    assert public.spec.program == hosted.spec.program


def test_the_sponsor_can_ask_for_browsers_and_for_two_trainers(ipfs: IpfsClient, tmp_path: Path) -> None:
    spec = planned(ipfs, tmp_path, browsers=True, min_trainers=2)[0].spec
    assert (spec.browsers, spec.global_batch, spec.min_trainers) == (True, 16, 2)


def test_the_plan_says_if_no_tab_has_the_memory(
    ipfs: IpfsClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(profiler, "PHONE_TAB_BYTES", 1)
    monkeypatch.setattr(profiler, "MAX_TAB_BYTES", 1)
    found, text = planned(ipfs, tmp_path)
    assert (found.spec.browsers, found.spec.min_trainers) == (False, 1)
    assert "too large for a browser tab" in text
