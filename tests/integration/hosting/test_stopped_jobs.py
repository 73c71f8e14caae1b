"""A host ends a job that holds a withdrawn item, and opens the next one. It also hastens the end of a canceled job."""

import time
from types import SimpleNamespace

import numpy as np
import psutil
import pytest

from hydra_node import HydraError, JobRequest, PaymentOptions, TrainingOptions
from hydra_node.chain.bindings.events import Certified
from hydra_node.collection import folder as collection_folder
from hydra_node.datasets.sides import SIDES_FILE, load_sides
from hydra_node.hosting.ended_jobs.stopping import BATCH_SECONDS
from hydra_node.hosting.upkeep import block_stores
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.jobs.kept_models import load_kept_model, model_folder
from hydra_node.jobs.records import load_own_job
from hydra_node.jobs.stopped import StopState, last_model_folder, load_stopped_job
from hydra_node.session.node import WalletNode
from hydra_node.storage.erasure import is_complete, stored_lineage
from hydra_node.system import supervisor
from tests.integration.hosting.test_collections import group, sentences
from tests.support.training.pretrained import save_model

__all__ = ["group", "sentences"]  # fixtures
pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

STEPS = 2000


def wait_for(condition):
    found = supervisor.poll(condition, 300)
    assert found
    return found


def withdraw_long_ago(host, upload, monkeypatch):
    """Withdraw an upload with a time that spares the test the host's wait for further withdrawals."""
    with monkeypatch.context() as patch:
        patch.setattr(collection_folder, "time", SimpleNamespace(time=lambda: time.time() - BATCH_SECONDS))
        host.folder.collections.get(1).withdraw([upload.number])


def follow_up_of(host, job):
    def decided():
        stopped = load_stopped_job(host.home, job.number)
        return stopped and (stopped.failure or stopped.state is not StopState.WAITING) and stopped

    stopped = wait_for(decided)
    assert stopped.state is StopState.CONTINUED and not stopped.starts_over, stopped
    return host.owner.job(stopped.follow_up)


def holders(host, spec):
    return [store for store in block_stores(host.folder) if is_complete(store, Cid.parse(spec.dataset))]


def submissions_in(host, spec):
    return {each.submission for each in stored_lineage(holders(host, spec)[0], Cid.parse(spec.dataset)).origins}


def open_members_job(host, member, request):
    """Give a member a copy of the collection's dataset, and let it open a job on that."""
    dataset = Cid.parse(host.owner.create_dataset("campaign:1").cid)
    source, target = (WalletNode(each.session).block_store() for each in (host.owner, member))
    target.put_all({cid: source.get(cid) for cid in source.walk(dataset)})
    target.pin(dataset)
    return member.create_job(JobRequest(model=request.model, data=str(dataset), training=request.training))


def test_a_job_goes_on_without_each_withdrawn_item_although_the_host_is_killed(
    group,
    tmp_path,
    monkeypatch,
):
    monkeypatch.setenv("HYDRA_BUSY_LIMIT", "1")  # other tests keep this machine busy
    host, owner = group.host, group.host.owner
    group.give("Ada", "Bola", "Chidi", "Dayo", until="revealed")
    host.network.confirm_people()
    group.review(4)
    uploads = host.folder.collections.get(1).uploads()
    submissions = [each.submitted.submission for each in uploads]
    training = TrainingOptions(steps=STEPS, batch=2, min_trainers=1)
    model = str(save_model("whisper", tmp_path / "whisper"))
    request = JobRequest(title="Our words", model=model, data="campaign:1", training=training, early_stopping=False)
    first = owner.create_job(request)
    first_spec = first.status().spec
    owner.volunteer.start(stake=5000)
    history = owner.session.reader.history
    wait_for(lambda: history.refresh() or history.latest(Certified, job_id=first.number))

    withdraw_long_ago(host, uploads[3], monkeypatch)
    wait_for(lambda: owner.session.reader.escrow.job(first.number).canceled_at)
    owner.volunteer.stop()
    assert len(holders(host, first_spec)) >= 2  # for the audit
    assert "a new job goes on" in host.network.status().stopped_jobs[0]

    # The host dies between the export and the opening of the next job.
    start = last_model_folder(host.home, first.number)
    wait_for(start.exists)
    process = psutil.Process(host.network.status().pid)
    for each in (process, *process.children(recursive=True)):
        each.kill()
    wait_for(lambda: supervisor.find(host.folder.record_file, str) is None)
    host.network.start(address="127.0.0.1", at_boot=False)

    second = follow_up_of(host, first)
    ended, spec = first.status(), second.status().spec
    assert second.number == first.number + 1 and ended.pay[0]["samples"] == 2 * ended.certified_steps
    assert (spec.steps, spec.provenance.title) == (STEPS - ended.certified_steps, "Our words")
    assert spec.provenance.model == start.name and submissions_in(host, spec) == set(submissions[:3])
    first.export(tmp_path / "last", step=ended.certified_steps)
    weights = (tmp_path / "last/model.safetensors").read_bytes()
    assert (start / "model.safetensors").read_bytes() == weights
    first_sides, sides = (load_own_job(host.home, each.digest()).sides for each in (first_spec, spec))
    assert load_sides(start) == first_sides and not first_sides.is_learned(np.frombuffer(sides.held_out, "<u8")).any()
    assert not (tmp_path / "last" / SIDES_FILE).exists()
    assert f"job {second.number} goes on from its last step" in host.network.status().stopped_jobs[0]
    wait_for(lambda: not holders(host, first_spec))
    assert load_sides(model_folder(host.home, first.number)) == first_sides
    with pytest.raises(HydraError, match=r"steps 0 to [\d,]+ of job \d can no longer be replayed"):
        first.verify()

    # The next withdrawal comes before any further step, and also ends a member's job.
    member = host.member(tmp_path / "member", "eve", may_sponsor=True)
    try:
        members_job = open_members_job(host, member, request)
        withdraw_long_ago(host, uploads[2], monkeypatch)
        third = follow_up_of(host, second)
        assert member.session.reader.escrow.job(members_job.number).ended_at
        assert load_stopped_job(host.home, members_job.number).state is StopState.LEFT_TO_MEMBER
    finally:
        member.volunteer.stop()
    last_spec = third.status().spec
    assert third.number == members_job.number + 1 and last_spec.steps == spec.steps
    assert submissions_in(host, last_spec) == set(submissions[:2])
    assert (last_model_folder(host.home, second.number) / "model.safetensors").read_bytes() == weights

    third.cancel()
    wait_for(lambda: not last_model_folder(host.home, second.number).exists())
    assert load_stopped_job(host.home, third.number) is None


def test_a_canceled_job_is_paid_and_kept_long_before_its_voting_window_has_passed(
    group,
    tmp_path,
    monkeypatch,
):
    monkeypatch.setenv("HYDRA_BUSY_LIMIT", "1")
    host, owner = group.host, group.host.owner
    group.give("Ada", "Bola", "Chidi", until="revealed")
    host.network.confirm_people()
    group.review(3)
    job = owner.create_job(
        JobRequest(
            model=str(save_model("whisper", tmp_path / "whisper")),
            data="campaign:1",
            training=TrainingOptions(steps=STEPS, batch=2, min_trainers=1),
            payment=PaymentOptions(window=3600, duration=86_400),
            early_stopping=False,
        )
    )
    owner.volunteer.start(stake=5000)
    reader = owner.session.reader
    wait_for(lambda: reader.history.refresh() or len(reader.history.find(Certified, job_id=job.number)) > 3)

    job.cancel()
    notice = reader.escrow.job(job.number)
    assert notice.work_end == notice.canceled_at + 3660
    wait_for(lambda: reader.escrow.operator_deadline(job.number))
    wait_for(lambda: reader.escrow.job(job.number).ended_at)

    ended = job.status()
    assert ended.certified_steps and ended.pay[0]["samples"] == 2 * ended.certified_steps
    last = reader.history.latest(Certified, job_id=job.number)
    assert last.timestamp + 60 <= reader.escrow.operator_deadline(job.number)
    wait_for(lambda: load_kept_model(host.home, job.number))
