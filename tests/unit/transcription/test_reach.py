"""An upload or a zip file reaches only its own files, whatever paths it names."""

import zipfile

import pytest

from hydra_node import Client, Config
from hydra_node.dashboard import actions
from hydra_node.dashboard.actions import FILES, CreateCampaign, DraftTranscripts
from hydra_node.dashboard.transcripts.actions import AddRecordings
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.transcription.sources import find_sources
from tests.support.annotations import eaf
from tests.support.collections import create
from tests.support.ipfs.datasets import create as create_dataset
from tests.support.ipfs.datasets import write_files
from tests.support.recordings import recording, speak

LINKS = ["file://{}", "../" * 30 + "{}"]


@pytest.fixture
def private(tmp_path):
    write_files(tmp_path, {"Documents/note.wav": recording(speak(1))})
    return tmp_path / "Documents/note.wav"


@pytest.fixture
def client(tmp_path):
    create(tmp_path / "home/host")
    return Client(Config(home=tmp_path / "home"), on_event=lambda _: None)


def story(link, text=""):
    return eaf({"name": "tx", "texts": [(0, 0.5, text)]}, media=[link]).encode()


def zipped(path, files):
    with zipfile.ZipFile(path, "w") as archive:
        for name, content in files.items():
            archive.writestr(name, content)
    return path


@pytest.mark.parametrize("link", LINKS)
@pytest.mark.parametrize("action", [AddRecordings(number=1), CreateCampaign(license="CC0-1.0", consent="I agree.")])
def test_an_uploaded_elan_file_adds_no_other_recording(tmp_path, client, private, action, link):
    write_files(tmp_path / "task" / FILES, {"archive/story.eaf": story(link.format(private))})
    with pytest.raises(InvalidDataError, match="no recording"):
        action.run(client, tmp_path / "task")


def test_an_uploaded_elan_file_has_no_other_recording_drafted(tmp_path, client, private, monkeypatch):
    write_files(tmp_path / "task" / FILES, {"data/story.eaf": story(private.as_uri())})
    monkeypatch.setattr(DraftTranscripts, "_copy_model", lambda *_: None)
    monkeypatch.setattr(
        actions, "transcribe", lambda _, asked, __: find_sources(asked.paths, asked.out, asked.form, (), print)
    )
    with pytest.raises(InvalidDataError, match="no recording"):
        DraftTranscripts(number=1).run(client, tmp_path / "task")


@pytest.mark.parametrize("link", LINKS)
def test_a_zipped_elan_file_adds_no_other_recording(tmp_path, client, private, link):
    with pytest.raises(InvalidDataError, match="no recording"):
        client.collection(1).add_recordings(zipped(tmp_path / "a.zip", {"story.eaf": story(link.format(private))}))


def test_links_within_a_zip_file_and_from_the_users_own_file_are_followed(tmp_path, client, private):
    files = {"texts/story.eaf": story("../sounds/canoe.wav"), "sounds/canoe.wav": recording(speak(2))}
    assert client.collection(1).add_recordings(zipped(tmp_path / "a.zip", files)) == 1
    write_files(tmp_path, {"mine/story.eaf": story(private.as_uri())})
    assert client.collection(1).add_recordings(tmp_path / "mine/story.eaf") == 1


@pytest.mark.parametrize("link", ["{}", LINKS[1]])
@pytest.mark.parametrize("form", ["elan", "kaldi", "table"])
@pytest.mark.parametrize("is_zipped", [False, True])
def test_no_annotation_or_table_brings_another_recording_into_a_dataset(tmp_path, private, link, form, is_zipped):
    path = link.format(private)
    files = {
        "elan": {"story.eaf": story(path, "mbote")},
        "kaldi": {"wav.scp": f"one {path}\n".encode(), "text": b"one mbote\n"},
        "table": {"metadata.csv": f"file_name,text\n{path},mbote\n".encode()},
    }[form]
    write_files(tmp_path / "upload", files | {"other.wav": recording(speak(2))})
    source = tmp_path / "upload"
    if is_zipped:
        source = zipped(tmp_path / "a.zip", {each.name: each.read_bytes() for each in source.iterdir()})
    with pytest.raises(InvalidDataError, match=r"recording|note\.wav"):
        create_dataset(source)
