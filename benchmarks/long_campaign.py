"""The memory, CPU time and closing time of a host that collects many hours of speech from phones.

    python -m benchmarks.long_campaign [--cases 2h 10h many] [--scale 1] [--json OUT]

Each case starts a real host, with its chain, page and validator, and opens a campaign on a file of sentences. Every
person joins its page with a scripted phone, which sends five clips at a time, one submission after another, and polls
as the page does. Thirty phones are online at once, all at one address. The sound is synthetic; see `support.babble`.

| Case | Clips | People | Model |
|---|---|---|---|
| `2h` | 1,440 of 5 s | 30 | The default, which is downloaded |
| `10h` | 7,200 of 5 s | 30 | The same |
| `many` | 36,000 of 0.5 s | 300 | None |

The phones do not take the time to speak, so they can outrun the validator. The organizer therefore closes the campaign
only when every clip has its check, as a review would need, and `backlog_seconds` is that wait. The metrics are:

- `peak_bytes`: the largest proportional set size of all of the host's processes together, sampled every second. It
  includes the sandboxes and the organizer's node, from the start until the organizer has the dataset.
- `cpu_seconds_per_audio_second`: the validator and its sandboxes, from the first upload to the pay.
- `host_cpu_seconds_per_audio_second`: the same for all of the host's processes, among them the chain and the page.
- `close_seconds`: from the organizer's closing of the campaign until the last person has been paid.
- `first_upload_seconds` and `last_upload_seconds`: from an upload to its thanks, in the first and in the last tenth.
  Most of that time is the wait behind the other phones.
- `accepted_clips`: the clips that the validator has accepted. The others are printed with their reasons.

The benchmark fails if a clip is refused, gets no verdict, or is accepted but missing from the dataset. It needs Linux.
"""

import argparse
import asyncio
import contextlib
import math
import os
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import numpy as np
import psutil

from benchmarks.support import babble, result
from benchmarks.support.recording_phone import CLIPS_AT_ONCE, RecordingPhone
from benchmarks.support.result import Mode, Row
from harness.hosted_group import finish
from harness.scripted_person import ScriptedPerson
from hydra_node import Campaign, CampaignRequest, Client, Config, HostedNetwork
from hydra_node.chain.bindings.events import Claimed
from hydra_node.chain.contracts import lifecycle
from hydra_node.devnet.chains import free_port
from hydra_node.events import Listener, Topic
from hydra_node.protocol.campaigns.arrival_checks import fetch_checks
from hydra_node.protocol.campaigns.budget_queue import intake_of
from hydra_node.protocol.campaigns.documents import download_scores
from hydra_node.protocol.campaigns.scores import Scores
from hydra_node.protocol.claims import final_result
from hydra_node.protocol.jobs.registration import committee_peers
from hydra_node.session.node import WalletNode
from hydra_node.system import supervisor

ONLINE_PHONES = 30
SAMPLE_SECONDS = 1.0
STALL_SECONDS = 1800.0
"""The longest wait for the next check, and for the pay."""


@dataclass(frozen=True)
class Case:
    """A campaign in which so many `people` share the recording of `clips` equally."""

    name: str
    clips: int
    clip_seconds: float
    people: int
    has_model: bool = True

    def scaled(self, factor: float) -> Case:
        """Return the case with a share of its clips, and with no more people than have a submission to make."""
        clips = max(1, round(factor * self.clips))
        return replace(self, clips=clips, people=min(self.people, math.ceil(clips / CLIPS_AT_ONCE)))

    @property
    def clips_per_person(self) -> int:
        return math.ceil(self.clips / self.people)


CASES = {
    case.name: case
    for case in (Case("2h", 1440, 5, 30), Case("10h", 7200, 5, 30), Case("many", 36_000, 0.5, 300, has_model=False))
}


class HostMeter:
    """Measures the descendants of this process, which are the host's. The phones run in this process itself."""

    def __init__(self) -> None:
        self.peak_bytes = 0
        self._stopped = threading.Event()

    @contextlib.contextmanager
    def sampling(self) -> Iterator[None]:
        """Keep `peak_bytes` up to date for the duration of the context."""
        thread = threading.Thread(target=self._sample)
        thread.start()
        try:
            yield
        finally:
            self._stopped.set()
            thread.join()

    def _sample(self) -> None:
        while not self._stopped.wait(SAMPLE_SECONDS):
            total = 0
            for process in psutil.Process().children(recursive=True):
                with contextlib.suppress(psutil.NoSuchProcess):
                    total += process.memory_full_info().pss
            self.peak_bytes = max(self.peak_bytes, total)


def cpu_seconds(root: psutil.Process) -> float:
    """Return the CPU time of a process and its descendants, including those that have ended."""
    total = 0.0
    for process in (root, *root.children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            total += times.user + times.system + times.children_user + times.children_system
    return total


@contextlib.contextmanager
def hosting(home: Path) -> Iterator[tuple[Client, HostedNetwork]]:
    """Yield the organizer's client and its running network, and stop all of their processes afterward."""
    organizer = Client(Config.load(home=home))
    network = HostedNetwork(organizer)
    with contextlib.ExitStack() as stack:
        stack.callback(network.stop)
        stack.callback(organizer.volunteer.stop)
        network.start(address="127.0.0.1", port=free_port(), page_port=free_port(), at_boot=False)
        yield organizer, network


def open_campaign(organizer: Client, case: Case, folder: Path) -> Campaign:
    """Open a campaign that has a sentence for every clip, and that leaves its limits to Hydra's defaults."""
    wanted = max(100, case.people * case.clips_per_person)
    prompts = folder / "sentences.txt"
    sentences = babble.sentences(wanted, case.clip_seconds, np.random.default_rng(0))
    prompts.write_text("\n".join(sentences), encoding="utf-8")
    encoder = "" if case.has_model else "none"
    hours = wanted * case.clip_seconds / 3600
    return organizer.create_campaign(CampaignRequest(prompts=prompts, hours=hours, items=wanted, encoder=encoder))


async def join(campaign: Campaign, case: Case, class_link: str) -> list[RecordingPhone]:
    """Let all people join the page, and return a phone with a voice for each."""
    phones = []
    for number in range(case.people):
        random = np.random.default_rng([1, number])
        record = partial(babble.speak, case.clip_seconds, random.uniform(90, 260), random)
        async with ScriptedPerson.opening(class_link, f"Speaker {number}") as person:
            phones.append(RecordingPhone(person.link, campaign.number, record))
    return phones


async def record_all(phones: list[RecordingPhone], case: Case) -> None:
    """Let all people send their clips, and print the progress once a minute."""
    online = asyncio.Semaphore(ONLINE_PHONES)

    async def visit(number: int) -> None:
        async with online:
            await phones[number].contribute(len(range(number, case.clips, case.people)))

    visits = asyncio.gather(*map(visit, range(len(phones))))
    while not (await asyncio.wait([visits], timeout=60))[0]:
        print(f"{case.name}: {sum(len(each.submissions) for each in phones):,} submissions sent", flush=True)
    visits.result()


async def wait_for_checks(organizer: Client, campaign: int, _report: Listener) -> None:
    """Return when the validator has checked every submission. Raises TimeoutError if it stops making progress."""
    chain = organizer.session.signer
    await asyncio.to_thread(chain.history.refresh)
    count = intake_of(chain.history, campaign).submissions
    unchecked = {campaign << 32 | number for number in range(1, count + 1)}
    async with WalletNode(organizer.session).guest(chain) as host, asyncio.timeout(STALL_SECONDS) as stall:
        validators = await asyncio.to_thread(committee_peers, chain, campaign)
        while unchecked:
            async for checks in fetch_checks(host, validators.values(), campaign, sorted(unchecked)):
                unchecked -= {each.id for each in checks}
                stall.reschedule(asyncio.get_running_loop().time() + STALL_SECONDS)
            # Each question costs the validator CPU time, which is being measured.
            await asyncio.sleep(min(len(unchecked), 10))


async def wait_for_pay(organizer: Client, campaign: int, _report: Listener) -> None:
    """Return when the page has claimed all of a campaign's rewards for the phones. Raises TimeoutError."""
    chain = organizer.session.signer

    def is_paid() -> bool:
        chain.history.refresh()
        scored = final_result(chain.history, campaign)
        if scored is None and lifecycle.job_state(chain.history, campaign).ended_at:
            raise SystemExit(f"the campaign has no result: {lifecycle.end_reason(chain.history, campaign)}")
        paid = sum(each.amount for each in chain.history.find(Claimed, job_id=campaign))
        return scored is not None and paid == scored.total

    async with asyncio.timeout(STALL_SECONDS):
        while not await asyncio.to_thread(is_paid):  # noqa: ASYNC110  the chain has no notifications
            await asyncio.sleep(SAMPLE_SECONDS)


async def fetch_scores(organizer: Client, campaign: int, _report: Listener) -> Scores:
    """Return the validator's verdicts on a campaign that has ended."""
    chain = organizer.session.signer
    scored = final_result(chain.history, campaign)
    assert scored is not None
    async with WalletNode(organizer.session).guest(chain) as host:
        return await asyncio.to_thread(download_scores, host.ipfs, scored.evidence_cid)


def count_dataset(home: Path, campaign: int) -> int:
    """Fetch a campaign's dataset with the organizer's command, so that its memory counts, and return its items."""
    command = [sys.executable, "-m", "hydra_node", "job", "wait", str(campaign), "--yes", "--json"]
    environment = os.environ | {"HYDRA_HOME": str(home)}
    events = finish(supervisor.start("the organizer's command", command, home / "wait.log", environment=environment))
    return int(events[Topic.DATASET_BUILT]["items"])


def measure(case: Case, folder: Path) -> tuple[list[Row], int]:
    """Run a case in an empty folder. Return its rows, and the number of clips that were lost."""
    meter, home = HostMeter(), folder / "organizer"
    with meter.sampling(), hosting(home) as (organizer, network):
        campaign = open_campaign(organizer, case, folder)
        phones = asyncio.run(join(campaign, case, network.invite(people=case.people).page_link))
        host = psutil.Process(network.status().pid)
        (validator,) = (each for each in host.children() if "hydra_validator" in each.cmdline())
        host_before, validator_before = cpu_seconds(host), cpu_seconds(validator)

        asyncio.run(record_all(phones, case))
        sent_at = time.monotonic()
        organizer.session.run(partial(wait_for_checks, organizer, campaign.number))
        closed_at = time.monotonic()
        campaign.cancel()
        organizer.session.run(partial(wait_for_pay, organizer, campaign.number))
        paid_at = time.monotonic()
        host_seconds, validator_seconds = cpu_seconds(host) - host_before, cpu_seconds(validator) - validator_before

        scores = organizer.session.run(partial(fetch_scores, organizer, campaign.number))
        reasons = Counter(scores.reasons[index] for each in scores.submissions for index in each.reasons)
        accepted = sum(len(each.accepted) for each in scores.submissions)
        lost = case.clips - reasons.total() + accepted - count_dataset(home, campaign.number)

    print(f"{case.name}: {accepted:,} of {case.clips:,} clips accepted, {lost:,} lost; verdicts: {dict(reasons)}")
    audio_seconds = case.clips * case.clip_seconds
    uploads = [seconds for _, seconds in sorted(upload for phone in phones for upload in phone.uploads)]
    tenth = math.ceil(len(uploads) / 10)
    figures: list[tuple[str, str, list[float]]] = [
        ("peak_bytes", "B", [meter.peak_bytes]),
        ("cpu_seconds_per_audio_second", "s/s", [validator_seconds / audio_seconds]),
        ("host_cpu_seconds_per_audio_second", "s/s", [host_seconds / audio_seconds]),
        ("close_seconds", "s", [paid_at - closed_at]),
        ("backlog_seconds", "s", [closed_at - sent_at]),
        ("first_upload_seconds", "s", uploads[:tenth]),
        ("last_upload_seconds", "s", uploads[-tenth:]),
        ("accepted_clips", "clips", [accepted]),
    ]
    return [result.row(case.name, "hydra", *figure) for figure in figures], lost


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", nargs="+", choices=list(CASES), default=list(CASES))
    parser.add_argument("--scale", type=float, default=1.0, help="the share of each case's clips to send")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args(arguments)
    Mode.PAID.announce()
    rows: list[Row] = []
    for name in options.cases:
        with tempfile.TemporaryDirectory() as folder:
            measured, lost = measure(CASES[name].scaled(options.scale), Path(folder))
        for row in measured:
            print(f"{name}, {row['metric']}: {row['median']:,.3f} {row['unit']}", flush=True)
        rows += measured
        # After each case, because the next one may take an hour.
        result.write(options.json, "long_campaign", rows, mode=Mode.PAID, scale=options.scale)
        if lost:
            raise SystemExit(f"{name}: {lost:,} clips were lost")


if __name__ == "__main__":
    main()
