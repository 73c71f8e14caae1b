"""A linguist's prompts for people who do not read, and recordings to write down, each open the right collection."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.scripted_person import ScriptedPerson, encode_upload
from hydra_node import CampaignRequest, Client, Config, HydraError
from hydra_node.datasets import audio
from tests.integration.hosting.test_collections import wait_for
from tests.support.hosting import Hosted, hosted
from tests.support.ipfs.datasets import picture, write_files
from tests.support.recordings import speak
from tests.unit.transcription.test_archive import conversation

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
STARTS = [1, 14, 27, 40]


def table(heading: str, row: str, count: int) -> bytes:
    return "\n".join([heading, *(row.replace("#", str(each)) for each in range(count))]).encode()


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    clips = {f"{each}.wav": audio.encode(speak(each)) for each in range(24)}
    few = dict(list(clips.items())[:3])
    heard = {f"p{each}.wav": audio.encode(speak(30 + each)) for each in range(3)}
    pictures = {f"{each}.png": picture((80 * each, 0, 0)) for each in range(3)}
    contents = {
        "reference": clips | {"metadata.csv": table("file_name,text", "#.wav,sentence number #", 24)},
        "answers": clips | {"metadata.csv": table("file_name,question", "#.wav,What happened on day #?", 24)},
        "described": few | pictures | {"metadata.csv": table("picture,file_name", "#.png,#.wav", 3)},
        "repeated": few | heard | {"metadata.csv": table("prompt_audio,file_name,text", "p#.wav,#.wav,word #", 3)},
        "to-transcribe": heard | {"metadata.csv": table("file_name", "p#.wav", 3)},
        "bare": heard,
        "drafts": heard | {"metadata.csv": table("file_name,text", "p#.wav,draft #", 3)},
        "long": {"story.wav": audio.encode(conversation(STARTS, 45)), "metadata.csv": b"file_name\nstory.wav\n"},
        "pictures": pictures,
    }
    files = {f"{name}/{file}": data for name, each in contents.items() for file, data in each.items()}
    return write_files(tmp_path_factory.mktemp("inputs"), files | {"questions.txt": b"Who fishes?\nWhat grows?\n"})


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosted]:
    with hosted(tmp_path_factory.mktemp("home")) as running:
        yield running


def request_for(folder: Path, prompts: str, reference: str = "", **options) -> CampaignRequest:
    return CampaignRequest(prompts=folder / prompts, reference=reference and folder / reference, **options)


@pytest.mark.parametrize(
    ("prompts", "options", "shown"),
    [
        ("to-transcribe", {"hours": 0.1}, "clip"),
        ("bare", {"hours": 0.1}, "clip"),
        ("pictures", {"hours": 0.1}, "image"),
        ("questions.txt", {"hours": 0.1, "questions": True}, "text"),
        ("pictures", {"reference": "described"}, "image"),
        ("questions.txt", {"reference": "answers"}, "text"),
        ("to-transcribe", {"reference": "repeated"}, "clip"),
    ],
)
def test_people_answer_aloud_and_only_a_written_answer_is_data(host, folder, tmp_path, prompts, options, shown):
    number = host.owner.create_campaign(request_for(folder, prompts, **options)).number

    async def answer():
        async with ScriptedPerson.opening(host.page_link(), f"Speaker {number}") as person:
            offered = await person.wait_for_campaign(number)
            [prompt] = await person.ask(f"/data/campaigns/{number}/prompts", b"[]", count=1)
            assert [set(each) for each in prompt["cells"]] == [{"name", shown}]
            await person.submit(offered, encode_upload(offered, [{"audio": speak(50 + number)}], [prompt["index"]]))

    asyncio.run(asyncio.wait_for(answer(), 180))
    collection = host.owner.collection(number)
    [item] = wait_for(lambda: collection.review().items())
    assert (item.state, item.check.fault) == ("kept", "none")
    with pytest.raises(HydraError, match="has a checked text"):
        host.owner.dataset(collection.as_source())
    collection.settle(collection.parts()[0].clip, "what was said")
    assert host.owner.dataset(collection.as_source()).export(tmp_path / "out") == 1
    heading, row = (tmp_path / "out/train/metadata.csv").read_text(encoding="utf-8").splitlines()
    assert dict(zip(heading.split(","), row.split(","), strict=True))["text"] == "what was said"


def test_recordings_with_texts_are_drafts_to_correct(host, folder):
    request = request_for(folder, "drafts", "reference")
    number = host.owner.create_campaign(request).number
    assert host.owner.create_campaign(request).number == number
    found = [(each.transcript.draft, each.transcript.text) for each in host.owner.collection(number).parts()]
    assert found == [(f"draft {each}", "") for each in range(3)]


def test_a_long_recording_is_cut_at_its_pauses_and_keeps_its_times(host, folder):
    collection = host.owner.collection(host.owner.create_campaign(request_for(folder, "long", "reference")).number)
    assert [(each.recording, round(each.start + 0.4)) for each in collection.parts()] == [
        ("story.wav", s) for s in STARTS
    ]
    assert not collection.summary().is_open


def test_elsewhere_nobody_could_write_the_answers_down(folder, tmp_path):
    client = Client(Config(home=tmp_path))
    with pytest.raises(HydraError, match="own host"):
        client.create_campaign(request_for(folder, "pictures", hours=1))
    with pytest.raises(HydraError, match="--archive"):
        client.create_campaign(request_for(folder, "drafts", "reference"))
