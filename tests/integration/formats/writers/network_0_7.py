"""With 0.7.0, export a recognizer, interrupt a local job, host two collections and a job, and back the network up.

The arguments are two free ports. The files to give are in the current folder.
"""

import asyncio
import contextlib
import importlib
import json
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np

hydra: Any = importlib.import_module("hydra_node")
supervisor: Any = importlib.import_module("hydra_node.system.supervisor")
background: Any = importlib.import_module("hydra_node.daemon.background")
local_training: Any = importlib.import_module("hydra_node.runner.local_training")
parts: Any = importlib.import_module("hydra_node.collection.parts")
folders: Any = importlib.import_module("hydra_node.hosting.folder")
phones: Any = importlib.import_module("harness.scripted_person")
PATIENCE_SECONDS = 180
TABLE_JOB = hydra.JobRequest(model="mlp", data="examples.csv", training=hydra.TrainingOptions(steps=8))


def train_here(owner):
    """Export a recognizer and a table's model, and leave a second run of the latter after three steps."""
    options = hydra.TrainingOptions(steps=2, batch=2, quick=True)
    owner.train_locally(hydra.JobRequest(model="encoder", data="voices", training=options), "recognizer")
    owner.transcribe("archive/story.wav", model="recognizer", out="expected-drafts", format="txt")
    owner.train_locally(TABLE_JOB, "table-model")
    take_step = local_training.take_step

    def crash(model, samples, state):
        if state.step == 3:
            raise MemoryError
        return take_step(model, samples, state)

    with mock.patch.multiple(local_training, CHECKPOINT_SECONDS=0, take_step=crash), contextlib.suppress(MemoryError):
        owner.train_locally(TABLE_JOB, "interrupted")


async def give(link, name, first_prompt):
    async with phones.ScriptedPerson.opening(link, name) as person:
        offered = await person.wait_for_campaign(1)
        rows = [{"audio": clip} for clip in np.load(f"{name}.npy")]
        answer = await person.submit(offered, phones.encode_upload(offered, rows, [first_prompt, first_prompt + 1]))
        await person.poll_until(1, answer["id"], "revealed")
        return person.link


async def withdraw_first(link):
    async with phones.ScriptedPerson.opening(link) as person:
        [given] = (await person.ask("/data/given"))["collections"]
        names = [given["uploads"][0]["items"][0]["key"]]
        await person.ask("/data/given/withdraw", json.dumps({"collection": 1, "names": names}).encode())


def collect_speech(owner, network, link):
    people = {name: asyncio.run(give(link, name, 2 * index)) for index, name in enumerate(["Ada", "Bola", "Chidi"])}
    network.confirm_people("Ada", "Bola")
    collection = owner.collection(1)
    assert supervisor.poll(lambda: len(collection.review().submissions()) == 3, PATIENCE_SECONDS)
    collection.review().correct(1, 0, "the right words")
    collection.review().drop(2, [0])
    collection.correct_sentence(1, "a mended sentence", apply_to_recordings=True)
    collection.retire_sentences([9])
    collection.add_sentences(["an added sentence"])
    collection.set_spoken_consent("voices/0.wav")
    asyncio.run(withdraw_first(people["Chidi"]))
    return people


def correct_archive(owner):
    """Leave the parts of a recording written, settled, disputed and only drafted, and remove another recording."""
    collection = owner.collection(2)
    collection.draft("recognizer")
    collection.remove_recording("regretted.wav")
    speech, stored = map(folders.HostFolder(Path("home/host")).collections.get, (1, 2))
    written, settled, disputed, _ = (each.clip for each in collection.parts())
    ada, bola = (each.received.contributor for each in speech.uploads()[:2])
    parts.write_texts(stored, written, {ada: "what was said"})
    for clip in (settled, disputed):
        parts.write_texts(stored, clip, {ada: "one", bola: "two"})
    collection.settle(settled, "what was decided")
    return [each.transcript.draft for each in collection.parts()]


def main(port, page_port):
    owner, member = hydra.Client(), hydra.Client(hydra.Config.load(home=Path("member").absolute()))
    network = hydra.HostedNetwork(owner)
    try:
        [invitation, *_] = network.start(address="127.0.0.1", port=port, page_port=page_port, at_boot=False).invitations
        member.volunteer.start(invitation.link, name="mo")
        owner.create_campaign(hydra.CampaignRequest(prompts="sentences.txt", hours=0.05, items=100, encoder="none"))
        owner.create_campaign(hydra.CampaignRequest(archive="archive", title="Stories"))
        job = owner.create_job(TABLE_JOB)
        voices = owner.create_dataset("voices")
        voices.export("expected-voices.parquet")
        train_here(owner)
        printed = {
            "voices": voices.cid,
            "sentences": [each.text for each in owner.collection(1).sentences()],
            "people": collect_speech(owner, network, invitation.page_link),
            "drafts": correct_archive(owner),
        }
        job.wait(PATIENCE_SECONDS)
        assert supervisor.poll(Path(f"home/host/models/{job.number}").exists, PATIENCE_SECONDS)
        network.backup("backup.zip")
    finally:
        network.stop()
        background.stop(member.session.node_folder)
    print(json.dumps(printed))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
