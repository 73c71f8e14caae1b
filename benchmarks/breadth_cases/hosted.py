"""A host on this machine collects speech: phones submit, the validator checks, and the organizer looks and saves.

Run as a module, this is the phones: `python -m benchmarks.breadth_cases.hosted CLIPS`, in the organizer's home.
"""

import asyncio
import math
import sys
from dataclasses import replace
from functools import partial

from benchmarks import long_campaign
from benchmarks.breadth_cases import inputs, showing
from benchmarks.breadth_cases.case import Case, Commands
from benchmarks.breadth_cases.workspace import Workspace, hydra
from hydra_node import CampaignRequest, Client, Config, HostedNetwork

_USUAL_CLIPS = 100
_CLIPS_PER_PERSON = 20
_AT_HOME = """
import os, runpy, sys
os.environ["HYDRA_HOME"] = sys.argv.pop(1)
runpy.run_module("hydra_node", run_name="__main__")
"""
_FETCH = """
import sys, urllib.request
origin, _, key = open(sys.argv[1]).read().partition("/#key=")
for path in sys.argv[2:]:
    urllib.request.urlopen(urllib.request.Request(origin + path, headers={"Authorization": f"Bearer {key}"})).read()
"""


def _campaign(clips: int) -> long_campaign.Case:
    return long_campaign.Case("breadth", clips, 3, math.ceil(clips / _CLIPS_PER_PERSON), has_model=False)


def _organizer(work: Workspace) -> Client:
    organizer, _ = work.enter_context(long_campaign.hosting(work.home))
    return organizer


def submit(work: Workspace, clips: int) -> Commands:
    """Phones join the page and send clips, until the validator has checked all. It includes the host's CPU time."""
    long_campaign.open_campaign(work.once(_organizer), _campaign(clips), work.folder)
    return {"hydra": ["-m", __name__, clips]}


def _collected(work: Workspace, clips: int) -> int:
    """Return the number of a campaign that has received so many clips."""
    if not work.once(_organizer).campaigns():
        work.cost_of(submit(work, clips)["hydra"])
    return 1


def review(work: Workspace, clips: int) -> Commands:
    """`campaign review`, with the host's CPU time."""
    return {"hydra": hydra("campaign", "review", _collected(work, clips))}


def organizer_page(work: Workspace, clips: int) -> Commands:
    """The requests for the organizer's first views. `benchmarks.organizer_page` times them in a browser."""
    paths = ("/", "/jobs", f"/jobs/{_collected(work, clips)}", "/group")
    link = work.folder / "link.txt"  # which holds the page's key
    link.write_text(HostedNetwork(work.once(_organizer)).status().organizer_link)
    return {"hydra": ["-c", _FETCH, link, *paths]}


def pull(work: Workspace, clips: int) -> Commands:
    """`dataset pull` of an open campaign."""
    return {"hydra": hydra("dataset", "pull", f"campaign:{_collected(work, clips)}", "--out", work.new_path())}


def backup(work: Workspace, clips: int) -> Commands:
    """`host backup`, against a ZIP archive of the host's folder."""
    _collected(work, clips)
    archive = ["-m", "zipfile", "-c", work.new_path(".zip"), work.home / "host"]
    return {"hydra": hydra("host", "backup", work.new_path(".zip")), "baseline": archive}


def submit_rows(work: Workspace, rows: int) -> Commands:
    """A member's `data submit` of a table, until the validator holds it. It includes the host's CPU time."""
    organizer, home = work.once(_organizer), work.new_path()
    campaign = organizer.create_campaign(CampaignRequest(reference=inputs.table(work, 200), items=10 * rows))
    member = Client(Config.load(home=home))
    work.callback(member.volunteer.stop)
    member.join(HostedNetwork(organizer).invite().link, name=home.name)
    command = ("data", "submit", "--campaign", campaign.number, "--file", inputs.table(work, rows, seed=1), "--yes")
    return {"hydra": ["-c", _AT_HOME, home, *command]}


def _showing(*words: str) -> Case:
    case = showing.case_of(*words)

    def prepare(work: Workspace, size: int) -> Commands:
        _collected(work, _USUAL_CLIPS)
        return case.prepare(work, size)

    prepare.__doc__ = case.prepare.__doc__
    return replace(case, name=f"hosted-{case.name}", prepare=prepare)


CASES = (
    Case("hosted-submit", submit, _USUAL_CLIPS, "clips", counts_host=True),
    Case("hosted-review", review, _USUAL_CLIPS, "clips", counts_host=True),
    Case("hosted-organizer-page", organizer_page, _USUAL_CLIPS, "clips", counts_host=True),
    Case("hosted-pull", pull, _USUAL_CLIPS, "clips"),
    Case("hosted-backup", backup, _USUAL_CLIPS, "clips"),
    _showing("host", "status"),
    _showing("people", "list"),
    _showing("collection", "list"),
    _showing("job", "list"),
    _showing("job", "show", "1"),
    _showing("balance"),
    Case("hosted-data-submit", submit_rows, 100, counts_host=True),
)


def _send(clips: int) -> None:
    organizer, case = Client(), _campaign(clips)
    campaign = organizer.campaign(len(organizer.campaigns()))
    link = HostedNetwork(organizer).invite(people=case.people).page_link
    asyncio.run(long_campaign.record_all(asyncio.run(long_campaign.join(campaign, case, link)), case))
    organizer.session.run(partial(long_campaign.wait_for_checks, organizer, campaign.number))


if __name__ == "__main__":
    _send(int(sys.argv[1]))
