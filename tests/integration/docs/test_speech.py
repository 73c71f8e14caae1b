"""Run the commands of docs/tutorials/speech.md verbatim, while emulated phones record real voices."""

import contextlib
import csv
import json
import os
import re
import subprocess
import sys
import tarfile
from collections import defaultdict
from pathlib import Path

import numpy as np
import pytest
from playwright.sync_api import Page, expect

from harness.data import SPOKEN_DIGITS
from harness.error_rates import word_error
from harness.microphone import Microphone
from harness.phone_page import join_page, new_phone, open_page, shows, submit
from hydra_node.datasets import audio
from hydra_node.devnet.chains import free_port
from hydra_node.hosting.folder import HostFolder, HostOptions
from tests.support.browser import SCREENSHOTS
from tests.support.commands import PASSWORD, run_in
from tests.support.data import require_data
from tests.support.gateway import check_layout, phone_browser
from tests.support.hosting import printed_link, printed_page_link
from tests.support.hub import require_model
from tests.support.paths import ROOT
from tests.support.tutorials import blocks_of

BLOCKS = blocks_of("speech.md")
WORDS = ["zero", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine"]
ON_PHONES, HELD_OUT = ["s2", "s3", "s4"], ["s5", "s6"]
TRANSCRIBE = """
import json, numpy, sys
print(json.dumps([transcribe(samples)["text"] for samples in numpy.load("unheard.npz").values()]))
assert "hydra_node" not in sys.modules
"""
Takes = dict[tuple[str, str], list[Path]]
"""Files by speaker and word."""


def prepare_files(folder: Path) -> Takes:
    """Write the files that the tutorial asks for, and return all recordings."""
    with tarfile.open(require_data(SPOKEN_DIGITS)) as archive:
        archive.extractall(folder / "all")
    takes: Takes = defaultdict(list)
    for row in csv.DictReader((folder / "all" / "metadata.csv").read_text().splitlines()):
        takes[row["speaker"], row["text"]].append(folder / "all" / row["file_name"])
    for name, speakers, count in [("mine", ["s1"], 4), ("others", HELD_OUT, 2)]:
        (folder / name).mkdir()
        rows = [(file, word, who) for who in speakers for word in WORDS for file in takes[who, word][:count]]
        for file, _, _ in rows:
            (folder / name / file.name).hardlink_to(file)
        lines = ["file_name,text,speaker", *(f"{file.name},{word},{who}" for file, word, who in rows)]
        (folder / name / "metadata.csv").write_text("\n".join(lines))
    (folder / "sentences.txt").write_text("\n".join(WORDS))
    return takes


def run(commands: list[str], home: Path) -> str:
    """Run commands on the computer with this home, and return what they print."""
    environment = os.environ | {"HYDRA_HOME": str(home), "HYDRA_PASSWORD": PASSWORD, "OMP_NUM_THREADS": "1"}
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}"
    environment["HYDRA_BUSY_LIMIT"] = "1"  # the computers share one processor, so none may give way to the others
    script = "\n".join(["exec 2>&1 </dev/null", *commands])
    done = subprocess.run(
        ["bash", "-ec", script], cwd=home.parent, env=environment, stdout=subprocess.PIPE, text=True, check=False
    )
    print(done.stdout)  # pytest shows this only if the test failed
    assert done.returncode == 0, commands
    return done.stdout


def read_aloud(page: Page, microphone: Microphone, speaker: str, takes: Takes) -> None:
    page.get_by_label("speaker").fill(speaker)
    page.get_by_role("button", name="Continue").tap()
    for count in range(len(WORDS)):
        word = page.locator("#prompt .cell").inner_text()
        microphone.record(page, audio.decode(takes[speaker, word][0].read_bytes()))
        expect(page.get_by_role("button", name="Record again")).to_be_visible()
        if (speaker, count) == (ON_PHONES[0], 2):
            page.locator("#data").screenshot(path=SCREENSHOTS / "speech.png")
        page.get_by_role("button", name="Add").tap()
        shows(page, "#count", f"{count + 1} added")
    submit(page)
    shows(page, "#submitted", "The organizer has it")
    shows(page, "#unsent-count", "Nothing waits to be sent")


def exported_word_error(folder: Path, takes: Takes) -> float:
    """Run the tutorial's Python, without Hydra, on speakers that the model has not heard."""
    files = [takes[speaker, word][0] for speaker in HELD_OUT for word in WORDS]
    np.savez(folder / "unheard.npz", *(audio.to_waveform(audio.decode(file.read_bytes())) for file in files))
    tutorial = (ROOT / "docs/tutorials/speech.md").read_text(encoding="utf-8")
    (code,) = re.findall(r"```python\n(.*?)```", tutorial, re.DOTALL)
    heard = json.loads(subprocess.check_output([sys.executable, "-c", code + TRANSCRIBE], cwd=folder))
    print(heard)
    return word_error(WORDS * len(HELD_OUT), heard)


def test_the_tutorial_takes_at_most_ten_plain_commands() -> None:
    commands = [command for block in BLOCKS for command in block]
    assert len(commands) <= 10
    assert [command for command in commands if re.search(r"[;&|(]", command)] == []


@pytest.mark.slow
@pytest.mark.timeout(2400)
def test_voices_from_phones_become_a_model_that_transcribes(tmp_path: Path) -> None:
    start, join, collect, confirm, close, train, verify, stop = BLOCKS
    require_model("openai/whisper-tiny")
    takes = prepare_files(tmp_path)
    host, member = tmp_path / "host", tmp_path / "member"
    # A host remembers its options. These keep it from fixed ports, from the router and from the next boot.
    # On the loopback address, a page gets the microphone without the certificate, which test_reach.py covers.
    options = HostOptions(address="127.0.0.1", port=free_port(), page_port=free_port(), at_boot=False)
    HostFolder(host / "host").save_options(options)
    microphone = Microphone(tmp_path / "microphone.wav")
    with contextlib.ExitStack() as stack:
        browser = stack.enter_context(phone_browser(*microphone.flags))
        stack.callback(run, stop, host)
        for home in (host, member):
            stack.callback(run_in, home, "volunteer", "stop")

        started = run(start, host)
        link, page_link = printed_link(started), printed_page_link(started)
        run([command.replace("GROUP_LINK", link) for command in join], member)
        assert "to show the code for phones" in run(collect, host)
        phones = [new_phone(browser, permissions=["microphone"]) for _ in ON_PHONES]
        for phone, speaker in zip(phones, ON_PHONES, strict=True):
            with join_page(phone, page_link, speaker) as page:
                read_aloud(page, microphone, speaker, takes)

        assert f"confirmed {', '.join(ON_PHONES)}" in run(confirm, host)
        run(close, host)
        report = run(train, host)
        assert "word error" in report and all(f"speaker={speaker}" in report for speaker in HELD_OUT)
        assert "the result of round 1 holds" in run(verify, host)
        for phone in phones:
            with open_page(phone, page_link.partition("#")[0]) as page:
                shows(page, "#submitted", "of 10 accepted")
                check_layout(page, "speech-paid")
                assert page.locator(".verdict.good").count() >= 9
    assert exported_word_error(tmp_path, takes) <= 0.2
