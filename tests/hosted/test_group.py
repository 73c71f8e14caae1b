"""From nothing to a paid model with one command each, through a power cut, and with unwelcome guests."""

import re
import shlex
import time
from pathlib import Path

import pytest

from harness import hosted_group
from harness.hosted_group import MEMBERS, Computer, Group, finish
from hydra_node.hosting.clock import LINK_SILENCE_SECONDS
from hydra_node.system import supervisor
from hydra_node.system.supervisor import ProcessFailedError
from tests.support.paths import ROOT

pytestmark = [pytest.mark.stress, pytest.mark.timeout(3600)]
BASE_PYTHON = ROOT / "build" / "hosted" / "base" / "bin" / "python"
OUTAGE_SECONDS = 150
"""Longer than the second job's window, and than any command waits for a chain."""
WINDOW_SECONDS = 120
HOST, ANN, BOB, EVE, OUTSIDER = Computer


def members_of(group: Group) -> dict[str, dict]:
    return {each["name"]: each for each in group.run(HOST, "host", "status")["members"]["items"]}


def paid_samples(group: Group) -> int:
    return sum(each["samples"] for each in members_of(group).values())


def boot(group: Group) -> None:
    """Run what `host start` has asked the system to run."""
    entries = [path for path in group.home(HOST).glob(".config/**/hydra-host-*") if not path.is_symlink()]
    (line,) = (re.search(r"^Exec(?:Start)?=(.*)", entry.read_text(), re.MULTILINE)[1] for entry in entries)
    group.spawn(HOST, shlex.split(line))


def lag_of_the_chain(group: Group) -> float:
    """Return the seconds by which the host's chain is behind the wall clock."""
    code = (
        "import json, time, hydra_node; from hydra_node.chain.rpc.clock import chain_time; "
        "lag = time.time() - chain_time(hydra_node.Client().session.reader.rpc); "
        "print(json.dumps({'event': 'lag', 'seconds': lag}))"
    )
    return finish(group.spawn(HOST, [group.python, "-c", code]))["lag"]["seconds"]


def wait_for_steps(job: supervisor.Child) -> None:
    job.wait_until_ready(lambda: any(each.get("steps") for each in job.new_events() if "loss" in each), 900)


def test_a_group_trains_through_a_power_cut_and_keeps_others_out(tmp_path: Path) -> None:
    assert BASE_PYTHON.exists(), "run: make test-hosted"
    with hosted_group.group(tmp_path, str(BASE_PYTHON)) as group:
        # One command each, and one for the job.
        invitation = group.set_up()
        assert f"/{group.network.address(HOST)}:8490+" in invitation["link"]
        first = finish(group.start_job(ANN, "first"))
        assert (group.home(ANN) / "first" / "model.onnx").exists()
        assert "A host admitted the trainers" in (group.home(ANN) / "first" / "README.md").read_text()
        assert supervisor.poll(lambda: all(members_of(group)[each.name.lower()]["earned_wei"] for each in MEMBERS), 300)
        assert "a member has connected" in group.run(HOST, "host", "status")["hosting"]["reachable_from"]
        print("paid:", {name: each["samples"] for name, each in members_of(group).items()})

        # The host loses its power in a second job, and later its connection.
        paid_before = paid_samples(group)
        second = group.start_job(BOB, "second", "--steps", "300", "--local-steps", "1", "--window", str(WINDOW_SECONDS))
        wait_for_steps(second)
        group.power_off(HOST)
        time.sleep(OUTAGE_SECONDS)
        assert "the host" in group.run(ANN, "volunteer", "status")["volunteer"]["outage"]
        second.new_events()
        boot(group)
        wait_for_steps(second)
        lag = lag_of_the_chain(group)
        assert lag > OUTAGE_SECONDS
        with group.unplugged(HOST):
            time.sleep(OUTAGE_SECONDS / 3)
        assert lag_of_the_chain(group) - lag > OUTAGE_SECONDS / 3 - 2 * LINK_SILENCE_SECONDS
        assert finish(second)["job_settled"]["state"] == "SETTLED"
        assert (group.home(BOB) / "second" / "model.onnx").exists()
        assert supervisor.poll(lambda: paid_samples(group) > paid_before, 300)

        # An outsider knows the host's address and key, and the model's CID. So does Eve, who is removed.
        model = first["model_pinned"]["cid"]
        group.run(HOST, "host", "remove", "eve")
        guess = invitation["link"][:-8] + "A" * 8
        for computer, command, refusal in (
            (OUTSIDER, ("join", guess), "never made it"),
            (OUTSIDER, ("join", invitation["link"]), "revoked"),
            (EVE, ("job", "list"), "removed you"),
            (EVE, ("job", "export", "2", "--out", "stolen"), "removed you"),
            (EVE, ("join", invitation["link"], "--wallet", "new"), "revoked"),
        ):
            with pytest.raises(ProcessFailedError, match=refusal):
                group.run(computer, *command)
        for computer in (ANN, EVE, OUTSIDER):
            python = [group.python, str(Path(__file__).with_name("fetch.py")), invitation["link"], model]
            assert finish(group.spawn(computer, python))["fetched"]["succeeded"] is (computer is ANN)
