"""On a hosted network, a job's plan does not allow for replays, and its card says how many there were."""

import re
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from hydra_node import JobRequest, PaymentOptions, TrainingOptions
from hydra_node.datasets.readers import ReadOptions
from hydra_node.jobs.planning.price import quote
from tests.support.hosting import Hosted, hosted
from tests.support.training.digits import digits_spec

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosted]:
    with hosted(tmp_path_factory.mktemp("host")) as running:
        yield running


def test_the_estimate_waits_for_the_validator_only_at_a_rate_of_one(host: Hosted) -> None:
    def seconds(audit_rate: float) -> int:
        spec = digits_spec(steps=100, global_batch=160, min_trainers=16, seats=16, audit_rate=audit_rate)
        plan = SimpleNamespace(spec=spec, samples_per_s=10.0, input_bytes=10**6, worst_step_seconds=0.0)
        plan.mean_cost = lambda _machines: 1.0
        request = JobRequest(data="rows.csv", reward=2000, payment=PaymentOptions(min_stake=100))
        return quote(host.owner.session.reader, request, plan).needs.lan_seconds

    assert seconds(0.05) == seconds(0) < seconds(1) / 10


def test_the_card_and_the_status_give_the_share_that_was_replayed(
    host: Hosted, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HYDRA_BUSY_LIMIT", "1")  # other tests keep this machine busy
    rows = tmp_path / "rows.csv"
    rows.write_text("x,label\n" + "".join(f"{x / 60},{'low' if x < 30 else 'high'}\n" for x in range(60)))
    host.owner.volunteer.start(stake=500)
    training = TrainingOptions(steps=20, min_trainers=1)
    request = JobRequest(
        data=rows, model="mlp", columns=ReadOptions(label="label"), early_stopping=False, reward=200, training=training
    )
    job = host.owner.create_job(request)
    job.wait()
    job.export(tmp_path / "model", step=20)

    audits = job.status().audits or ""
    share = re.search(r"replayed ([\d.]+)% of the certified steps", audits)
    assert share and 5 <= float(share[1]) <= 100
    assert audits in (tmp_path / "model" / "README.md").read_text()
