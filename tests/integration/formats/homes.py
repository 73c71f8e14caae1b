"""Small homes and backups that earlier releases have written, and the data that people gave to them."""

import asyncio
import contextlib
import json
import random
import shutil
import tempfile
import wave
from pathlib import Path

import numpy as np
import pyarrow.parquet

from harness.scripted_person import ScriptedPerson, encode_upload
from hydra_node import Client, Config, HostedNetwork
from hydra_node.datasets import audio
from hydra_node.devnet.chains import free_port
from hydra_node.hosting.folder import HostFolder
from tests.integration.formats.releases import OldRelease
from tests.support.hosting import Hosted
from tests.support.recordings import speak

PATIENCE_SECONDS = 180
WORDS = ["maji", "soko", "mvua", "leo", "kesho", "mtoto", "shamba", "njia", "moto", "samaki"]
SENTENCES = [f"{first} {second} sasa" for first in WORDS for second in WORDS]
TABLES = {"examples": 120, "kept": 20, "dropped": 14, "withdrawn": 14}
CLIPS = {"Ada": (0, 1), "Bola": (2, 3), "Chidi": (4, 5), "Dayo": (6, 7)}
FOLDERS = {"example": (20,), "spoken": (21, 22), "regretted": (23, 24)}
"""The numbers of the clips that people give on the page, and that a member gives as folders in 0.5."""


def table(name):
    draw = random.Random(name)
    classes = draw.choices((0, 1), k=TABLES[name])
    return [
        (round(draw.gauss(2 * each, 1), 6), round(draw.gauss(5 - 2 * each, 1.5), 6), "ab"[each]) for each in classes
    ]


def write_clips(folder, numbers):
    folder.mkdir()
    lines = [f"{number}.wav,{SENTENCES[number]}" for number in numbers]
    (folder / "metadata.csv").write_text("\n".join(["file_name,text", *lines]))
    for number in numbers:
        with wave.open(str(folder / f"{number}.wav"), "wb") as file:
            file.setparams((1, 2, 16_000, 0, "NONE", ""))
            file.writeframes(speak(number).tobytes())


def write_tables(folder):
    for name in TABLES:
        lines = [",".join(map(str, row)) for row in [("width", "height", "label"), *table(name)]]
        (folder / f"{name}.csv").write_text("\n".join(lines))


def write_network(version, folder):
    """Let a release write `folder/home` and `folder/backup.zip`. What its script prints is in `printed.json`."""
    folder.mkdir(exist_ok=True)
    (folder / "sentences.txt").write_text("\n".join(SENTENCES))
    write_tables(folder)
    for name, pair in CLIPS.items():
        np.save(folder / f"{name}.npy", list(map(speak, pair)))
    for name, numbers in FOLDERS.items():
        write_clips(folder / name, numbers)
    script = f"network_{version[:3].replace('.', '_')}.py"
    output = OldRelease.unpack(version, folder / "sources").run(script, folder, free_port(), free_port())
    (folder / "printed.json").write_text(json.dumps(output))
    shutil.copytree(folder / "home", folder / "untouched")
    return folder


def printed(written):
    return json.loads((written / "printed.json").read_text())


def give(link, *numbers):
    """Let somebody send clips to collection 1 through their old link, and wait until the chain has them."""

    async def give():
        async with ScriptedPerson.opening(link) as person:
            offered = await person.wait_for_campaign(1)
            upload = encode_upload(offered, [{"audio": speak(each)} for each in numbers], numbers)
            await person.poll_until(1, (await person.submit(offered, upload))["id"], "revealed")

    asyncio.run(asyncio.wait_for(give(), PATIENCE_SECONDS))


def clips(*numbers):
    return {speak(number).tobytes() for number in numbers}


def pull(client, source, folder):
    """Return the rows of a dataset. A recording is given as its samples."""
    with tempfile.TemporaryDirectory(dir=folder) as scratch:
        client.dataset(source).export(Path(scratch, "rows.parquet"))
        return read_rows(Path(scratch, "rows.parquet"))


def read_rows(file):
    rows = pyarrow.parquet.read_table(file).to_pylist()
    return [row | {"audio": audio.decode(row["audio"]["bytes"]).tobytes()} if "audio" in row else row for row in rows]


def points(rows):
    return [(row["width"], row["height"], "ab"[row["label"]]) for row in rows]


def copy_home(written, folder):
    """Copy the home of `write_network` as it was left, without its settings, which name the original's files."""
    shutil.copytree(written / "untouched", folder / "home", ignore=shutil.ignore_patterns("config.toml"))
    return HostFolder(folder / "home" / "host")


def holders(folder, content):
    """Return the files in a folder that hold some bytes."""
    found = []
    for path in folder.rglob("*"):
        with contextlib.suppress(OSError):  # a folder, or a file that has just gone
            found += [path] * (content in path.read_bytes())
    return found


@contextlib.contextmanager
def started(home, **options):
    """Start the network of a home with this release, yield it with its owner, and stop it."""
    owner = Client(Config.load(home=home))
    network = HostedNetwork(owner)
    try:
        status = network.start(address="127.0.0.1", at_boot=False, **options)
        assert status.organizer_link and not status.problems
        yield Hosted(network, owner)
    finally:
        network.stop()
