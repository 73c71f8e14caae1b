"""When a job has ended, its owner's host keeps the model, and erases the samples that hold a withdrawn item."""

import json
import shutil

import pytest

from hydra_node import Client, Config, HydraError, JobRequest, TrainingOptions
from hydra_node.datasets import audio
from hydra_node.hosting.upkeep import block_stores
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.jobs.kept_models import list_kept_models, model_folder
from hydra_node.jobs.kept_texts import load_texts
from hydra_node.models.speech.ngrams import arpa_lines
from hydra_node.protocol.jobs.job_files import load_spec
from hydra_node.storage.datasets import run_with_peers
from hydra_node.storage.erasure import is_complete
from tests.integration.hosting.test_collections import group, sentences, wait_for  # noqa: F401  fixtures
from tests.support.recordings import speak
from tests.support.training.pretrained import save_model

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def test_the_model_outlives_the_chain_and_the_samples_do_not_outlive_a_withdrawal(
    group,  # noqa: F811
    tmp_path,
    monkeypatch,
):
    monkeypatch.setenv("HYDRA_BUSY_LIMIT", "1")  # other tests keep this machine busy
    host, owner = group.host, group.host.owner
    *_, regretted = group.give("Ada", "Bola", "Chidi", until="revealed")
    host.network.confirm_people()
    group.review(3)
    copy = owner.create_dataset("campaign:1")
    training = TrainingOptions(steps=2, min_trainers=1)
    model = str(save_model("whisper", tmp_path / "whisper"))
    job = owner.create_job(JobRequest(title="Our words", model=model, data=copy.cid, training=training))
    spec, _ = run_with_peers(owner.session, lambda ipfs: load_spec(owner.session.reader, ipfs, job.number))

    def holders(cid):
        return [store for store in block_stores(host.folder) if is_complete(store, Cid.parse(cid))]

    # The job ends by itself before the host would stop it, and needs all its samples until then.
    group.ask("Chidi", "/data/withdrawals", {}, campaign=1, commitment=regretted)
    assert len(holders(spec.dataset)) >= 2
    owner.volunteer.start(stake=5000)
    job.wait(240)

    [kept] = wait_for(lambda: list_kept_models(host.home))
    assert (kept.number, kept.title) == (job.number, "Our words") and "the trained model" in kept.result[0]
    wait_for(lambda: not holders(spec.dataset) and not holders(copy.cid))
    assert copy.export(tmp_path / "rest") == 4
    with pytest.raises(HydraError, match=r"steps 0 to 1 of job \d can no longer be replayed"):
        job.verify()
    live = job.export(tmp_path / "live")

    owner.volunteer.stop()
    host.network.stop()
    for store in block_stores(host.folder):
        shutil.rmtree(store.directory)
    later = Client(Config.load(home=host.home))
    assert later.job(job.number).export(tmp_path / "kept").cid == live.cid
    files = [{path.name: path.read_bytes() for path in (tmp_path / name).iterdir()} for name in ("live", "kept")]
    assert files[0] == files[1]
    [outcome] = later.evaluate(job.number, test=tmp_path / "rest")
    assert outcome.job == job.number and outcome.overall.rows


def test_a_kept_model_counts_its_ngrams_anew_after_a_withdrawal(group, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setenv("HYDRA_BUSY_LIMIT", "1")
    host, owner = group.host, group.host.owner
    *_, regretted = group.give("Ada", "Bola", "Chidi", until="revealed")
    host.network.confirm_people()
    group.review(3)
    model = str(save_model("wav2vec2-bert", tmp_path / "encoder"))
    training = TrainingOptions(steps=2, min_trainers=1, validation_split=0)
    job = owner.create_job(JobRequest(model=model, data="campaign:1", training=training))
    owner.volunteer.start(stake=5000)
    job.wait(300)
    wait_for(lambda: list_kept_models(host.home))
    folder = model_folder(host.home, job.number)
    before, ngrams = load_texts(folder).transcripts, (folder / "ngrams.arpa").read_bytes()

    group.ask("Chidi", "/data/withdrawals", {}, campaign=1, commitment=regretted)

    wait_for(lambda: len(load_texts(folder).transcripts) < len(before))
    rest = load_texts(folder).transcripts
    letters = json.loads((folder / "decoding.json").read_bytes())["letters"]
    expected = "".join(arpa_lines(rest, letters)).encode()
    assert (len(before), len(rest)) == (6, 4) and set(rest) < set(before)
    assert (folder / "ngrams.arpa").read_bytes() == expected != ngrams
    job.export(tmp_path / "out")
    assert (tmp_path / "out/ngrams.arpa").read_bytes() == expected and not (tmp_path / "out/texts.json").exists()
    job.export(tmp_path / "full", full_ngrams=True)
    assert (tmp_path / "full/ngrams.arpa").read_bytes() == "".join(arpa_lines(rest, letters, is_full=True)).encode()
    (tmp_path / "new.wav").write_bytes(audio.encode(speak(9)))
    [draft] = owner.transcribe(tmp_path / "new.wav", model=job.number, out=tmp_path / "drafts", format="vtt")
    assert draft.read_text(encoding="utf-8").startswith("WEBVTT")
