"""Run the README's commands as printed: a first model, a hosted network with a member and a phone, and Ganache."""

import contextlib
import csv
import os
import re
import subprocess
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from playwright.sync_api import Page

from harness.phone_page import join_page, new_phone, shows, submit
from hydra_node.devnet.chains import free_port
from hydra_node.hosting.folder import HostFolder, HostOptions
from tests.support.commands import PASSWORD, run_in
from tests.support.gateway import phone_browser
from tests.support.hosting import printed_link, printed_page_link
from tests.support.hub import require_model
from tests.support.model_cards import run_card_code
from tests.support.paths import ROOT
from tests.support.tutorials import blocks_in, shell_running

README = ROOT / "README.md"
BLOCKS = [[line.partition(" #")[0].strip() for line in block] for block in blocks_in(README)]
# A further block fails here, until a test runs it.
SET_UP, HOST, JOIN, TRAIN_TOGETHER, COLLECT, FINISH, TRAIN_LOCALLY, ON_GANACHE = BLOCKS
INSTALLATIONS = (HOST[0], JOIN[0])
NOT_RUN = {
    "git clone URL hydra && cd hydra",
    # These are parts of `make verify`.
    "make demo",
    "make test",
    # These download everything again. tests/toolchain/test_installed.py runs them.
    *INSTALLATIONS,
}
ACTIVATE = ". .venv/bin/activate"
BASE_MODEL = "sentence-transformers/all-MiniLM-L6-v2"
LABELS = ("delivery", "login", "praise")
# Which of each label's texts go where.
IN_FILE, ON_PHONE, UNSEEN = slice(0, 18), slice(18, 22), slice(22, 27)
Texts = dict[str, list[str]]
"""Support requests by their label."""


@dataclass
class Terminal:
    """A reader's shell in an installed `checkout`. Hydra is on its path only after an installation."""

    checkout: Path
    _prelude: list[str] = field(default_factory=list)

    @property
    def home(self) -> Path:
        return self.checkout / "home"

    def run(self, commands: list[str]) -> str:
        """Run commands, answer yes to their questions, and return what they print."""
        environment = os.environ | {"HYDRA_HOME": str(self.home), "HYDRA_PASSWORD": PASSWORD, "PATH": os.defpath}
        # The computers share one processor, so none may take all of it, or give way to the others.
        environment |= {"OMP_NUM_THREADS": "1", "HYDRA_THREADS": "1", "HYDRA_BUSY_LIMIT": "1"}
        printed = ""
        for command in commands:
            if command in INSTALLATIONS:  # which would put Hydra on the path
                self._prelude.append(ACTIVATE)
            if command in NOT_RUN:
                continue
            done = subprocess.run(
                ["bash", "-ec", "\n".join([*self._prelude, command])],
                cwd=self.checkout,
                env=environment,
                input="y\n" * 3,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                check=False,
            )
            print(f"$ {command}\n{done.stdout}")  # pytest shows this only if the test failed
            assert done.returncode == 0, command
            printed += done.stdout
        return printed


def open_terminal(checkout: Path) -> Terminal:
    checkout.mkdir()
    (checkout / ".venv").symlink_to(ROOT / ".venv")
    return Terminal(checkout)


@pytest.fixture
def texts() -> Texts:
    by_label: Texts = defaultdict(list)
    with (ROOT / "examples/demo/requests.csv").open(encoding="utf-8", newline="") as file:
        for row in csv.DictReader(file):
            by_label[row["label"]].append(row["text"])
    return by_label


@pytest.fixture
def reader(tmp_path: Path, texts: Texts) -> Terminal:
    """The terminal of somebody who has run `make demo`, and has a tickets.csv."""
    require_model(BASE_MODEL)
    terminal = open_terminal(tmp_path / "reader")
    rows = [(text, label) for label in LABELS for text in texts[label][IN_FILE]]
    with (terminal.checkout / "tickets.csv").open("w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows([("text", "label"), *rows])
    return terminal


def accuracy_without_hydra(model: Path, texts: Texts) -> float:
    labels = {text: label for label in LABELS for text in texts[label][UNSEEN]}
    answers = run_card_code(model, "result = list(map(predict, inputs))", list(labels))  # it may be the baseline
    return sum(answer == label for answer, label in zip(answers, labels.values(), strict=True)) / len(labels)


def give_texts(page: Page, texts: Texts) -> None:
    for label in LABELS:
        page.get_by_label("Label of what you add next").select_option(label=label)
        page.get_by_label("Texts, one per line").fill("\n".join(texts[label][ON_PHONE]))
        page.get_by_role("button", name="Add texts").tap()
    shows(page, "#count", "12 added")
    submit(page)
    shows(page, "#submitted", "The organizer has it")


def test_no_command_goes_untested() -> None:
    printed = {command for block in BLOCKS for command in block}
    assert set(SET_UP) <= NOT_RUN <= printed
    assert README.read_text(encoding="utf-8").count("```") == 2 * len(BLOCKS), "a block is not marked as bash"


def test_the_installations_are_those_of_the_guide() -> None:
    guide = [command for block in blocks_in(ROOT / "docs/how-to/install.md") for command in block]
    assert all(command.startswith("uv tool install") and command in guide for command in INSTALLATIONS)


def test_a_first_model_takes_three_commands() -> None:
    until_installed = SET_UP[: SET_UP.index("make demo") + 1]
    assert len(until_installed + TRAIN_LOCALLY) <= 3


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_own_data_becomes_a_model_without_a_wallet(reader: Terminal, texts: Texts) -> None:
    assert re.search("baseline: (character n-grams|frozen embeddings), accuracy", reader.run(TRAIN_LOCALLY))
    assert accuracy_without_hydra(reader.checkout / "my-model", texts) >= 0.8
    [try_model] = re.findall(r"`([^`]*my-model/predict.py[^`]*)`", README.read_text(encoding="utf-8"))
    assert reader.run([try_model]).split()[-1] == "delivery"
    assert list(reader.home.glob("keystore/*")) == []


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_a_group_trains_on_what_a_phone_gave(reader: Terminal, texts: Texts, tmp_path: Path) -> None:
    member = open_terminal(tmp_path / "member")
    # A host remembers its options. These keep it from fixed ports, from the router and from the next boot.
    options = HostOptions(address="127.0.0.1", port=free_port(), page_port=free_port(), at_boot=False)
    HostFolder(reader.home / "host").save_options(options)
    with phone_browser() as browser, contextlib.ExitStack() as stack:
        stack.callback(run_in, reader.home, "host", "stop")
        for terminal in (reader, member):
            stack.callback(run_in, terminal.home, "volunteer", "stop")

        started = reader.run(HOST)
        link = printed_link(started)
        member.run([command.replace("GROUP_LINK", link) for command in JOIN])
        reader.run(["hydra-node host confirm"])
        reader.run(TRAIN_TOGETHER)

        assert "to show the code for phones" in reader.run(COLLECT)
        page = join_page(new_phone(browser), printed_page_link(started), "Ada")
        give_texts(page, texts)
        assert "12 items and the reference" in reader.run(FINISH)
        shows(page, "#submitted", "of 12 accepted")

    for model in ("our-model", "our-next-model"):
        assert accuracy_without_hydra(reader.checkout / model, texts) >= 0.8


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_trainer_stakes_and_is_paid_on_ganache(reader: Terminal) -> None:
    (reader.checkout / ".venv").unlink()  # which the shell links itself
    commands = [f"{each} <<< y" if each.startswith("hydra-node") else each for each in ON_GANACHE]
    with shell_running(commands, reader.checkout, reader.home) as shell:
        printed, _ = shell.communicate()
    assert shell.returncode == 0, printed
    assert re.search(r"[1-9][\d,.]* HYDRA claimed", printed), printed
