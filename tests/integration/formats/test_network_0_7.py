"""What 0.7.0 has written opens whole: a host's home and backup, a recognizer, a dataset and an interrupted job."""

import asyncio
import json

import numpy as np
import pytest

from harness.scripted_person import ScriptedPerson
from hydra_node import Client, Config, JobRequest, TextState, TrainingOptions
from tests.integration.formats import homes
from tests.integration.formats.homes import SENTENCES, pull
from tests.support.ipfs.datasets import write_files
from tests.support.recordings import recording, speak
from tests.support.training.pretrained import save_model

pytestmark = [pytest.mark.slow, pytest.mark.smoke, pytest.mark.timeout(900)]

# The organizer has corrected clip 0 and the sentence of clip 1, and has dropped clip 2. Chidi has withdrawn clip 4.
CORRECTED, UNCHANGED = {0: "the right words", 1: "a mended sentence"}, [3, 5]
JOB = 3


def long_recording(*numbers):
    return recording(np.concatenate([np.pad(speak(each), (16_000, 144_000)) for each in numbers]))


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    folder = tmp_path_factory.mktemp("release")
    rows = [f"{number}.wav,{SENTENCES[number]},{['Efua', 'Femi'][number % 2]}" for number in range(12)]
    voices = {f"{number}.wav": recording(speak(40 + number)) for number in range(12)}
    write_files(folder / "voices", voices | {"metadata.csv": "\n".join(["file_name,text,speaker", *rows]).encode()})
    write_files(folder / "archive", {"story.wav": long_recording(30, 31, 32, 33), "regretted.wav": long_recording(34)})
    save_model("wav2vec2-bert", folder / "encoder")
    return homes.write_network("0.7.0", folder)


@pytest.fixture
def events():
    return []


@pytest.fixture
def client(written, events, tmp_path):
    """Return the owner of a copy of the home, whose host is stopped."""
    return Client(Config(home=homes.copy_home(written, tmp_path).path.parent), on_event=events.append)


def check_collections(client, written, further=()):
    offered = homes.printed(written)["sentences"]
    texts = CORRECTED | {number: offered[number] for number in [*UNCHANGED, *further]}
    found = {row["audio"]: row["text"] for row in pull(client, "campaign:1", written)}
    assert found == {speak(number).tobytes(): text for number, text in texts.items()}
    sentences = client.collection(1).sentences()
    assert [each.text for each in sentences] == [*offered, "a mended sentence", "an added sentence"]
    assert [each.index for each in sentences if each.is_retired] == [1, 9]

    parts = client.collection(2).parts()
    assert [(each.recording, int(each.start) // 12) for each in parts] == [("story.wav", each) for each in range(4)]
    assert [each.transcript.draft for each in parts] == homes.printed(written)["drafts"]
    assert [each.transcript.state for each in parts[2:]] == [TextState.DISPUTED, TextState.WAITING]
    assert {row["text"] for row in pull(client, "campaign:2", written)} == {"what was said", "what was decided"}


def check_network(host, written):
    people = {each.name: each.state.name for each in host.network.people()}
    assert people.keys() == homes.printed(written)["people"].keys()
    assert [name for name, state in people.items() if state == "CONFIRMED"] == ["Ada", "Bola"]
    [member] = [each for each in host.network.members() if each.name == "mo"]
    assert member.confirmed and member.samples > 0 and member.earned_wei > 0
    assert pull_voices_anew(host.owner, written) == homes.read_rows(written / "expected-voices.parquet")


def pull_voices_anew(client, written):
    """Return the rows of a new dataset of the files, whose speakers' pseudonyms follow from the home's key."""
    return pull(client, client.create_dataset(written / "voices").cid, written)


def check_kept_model(client, written):
    [outcome] = client.evaluate(JOB, test=written / "kept.csv")
    assert outcome.overall.rows == homes.TABLES["kept"] and outcome.overall.score.value > 0.7


async def undo_withdrawal(link):
    async with ScriptedPerson.opening(link) as person:
        [given] = (await person.ask("/data/given"))["collections"]
        names = [each["withdrawal"] for each in given["uploads"] if each["withdrawal"]]
        await person.ask("/data/given/undo", json.dumps({"collection": 1, "names": names}).encode())


def test_the_collections_and_the_kept_model_are_read_without_a_host(written, client):
    check_collections(client, written)
    assert client.collection(1).summary().withdrawn_items == 1
    check_kept_model(client, written)


def test_the_recognizer_drafts_the_same_texts_and_is_trained_further(written, client, tmp_path):
    [draft] = client.transcribe(written / "archive/story.wav", model=written / "recognizer", out=tmp_path, format="txt")
    assert draft.read_text().strip() and draft.read_text() == (written / "expected-drafts" / draft.name).read_text()
    options = TrainingOptions(steps=1, batch=2, quick=True)
    request = JobRequest(model=str(written / "recognizer"), data=written / "voices", training=options)
    client.train_locally(request, tmp_path / "next")
    assert (tmp_path / "next/vocab.json").read_text() == (written / "recognizer/vocab.json").read_text()


def test_the_interrupted_job_resumes_and_reaches_the_same_weights(written, client, events, tmp_path):
    request = JobRequest(model="mlp", data=written / "examples.csv", training=TrainingOptions(steps=8))
    client.train_locally(request, tmp_path / "model")
    assert "resuming after step 3" in map(str, events)
    resumed, whole = (each / "model.safetensors" for each in (tmp_path / "model", written / "table-model"))
    assert resumed.read_bytes() == whole.read_bytes()


def test_the_home_starts_and_a_withdrawal_is_undone(written):
    with homes.started(written / "home") as host:
        check_network(host, written)
        stored = pull(host.owner, homes.printed(written)["voices"], written)
        assert stored == homes.read_rows(written / "expected-voices.parquet")
        asyncio.run(undo_withdrawal(homes.printed(written)["people"]["Chidi"]))
    check_collections(host.owner, written, further=[4])


def test_the_backup_is_restored_and_peoples_links_work(written, tmp_path):
    with homes.started(tmp_path / "home", restore=written / "backup.zip") as host:
        check_network(host, written)
        homes.give(homes.printed(written)["people"]["Bola"], 12, 13)
    check_collections(host.owner, written, further=[12, 13])
    check_kept_model(host.owner, written)
