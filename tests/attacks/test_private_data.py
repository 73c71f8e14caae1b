"""On a hosted network, Ana and a phone give rows to Sam, and Eve tries to get them. The host lets Eve sponsor too."""

import contextlib
import csv
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest
import requests

from hydra_node import CampaignRequest, Client, HydraError, JobRequest, TrainingOptions
from hydra_node.campaigns.contributing.admission import find_admission
from hydra_node.campaigns.contributing.submit import new_opening
from hydra_node.chain.bindings.events import Revealed
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.datasets import items
from hydra_node.events import Listener
from hydra_node.gateway.data import uploads
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.errors import RemoteError
from hydra_node.p2p.exchange.blocks import FETCH_SECONDS, NONCE_BYTES, POSSESSION_PROTOCOL
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.peer import BLOCKS_PROTOCOL
from hydra_node.protocol.campaigns.documents import campaign_terms
from hydra_node.protocol.campaigns.policy import MIN_ITEMS, CampaignPolicy
from hydra_node.protocol.jobs import registration
from hydra_node.protocol.jobs.job_files import load_spec, swarm_id
from hydra_node.runner.journal import protocol_name
from hydra_node.session import peer_key
from hydra_node.session.node import WalletNode
from hydra_node.storage.datasets import run_with_peers
from tests.support import hosting
from tests.support.commands import PASSWORD
from tests.support.hosting import Hosted

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

PROMPTS = 60
ANSWERED_BY_ANA = 40
PRIVATE = "only the host"


@dataclass
class Group:
    """The members, and the campaign in which Sam has bought the `reveals`."""

    host: Hosted
    folder: Path
    sam: Client
    ana: Client
    eve: Client
    policy: CampaignPolicy
    reveals: list[Revealed]
    dataset: str
    questions: list[str]


def wait_until(condition, what: str, seconds: float = 300) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.2)


def label_of(size: float) -> str:
    return "big" if size > 50 else "small"


def write_rows(file: Path, rows: list[dict[str, object]]) -> Path:
    with file.open("w", encoding="utf-8", newline="") as out:
        writer = csv.DictWriter(out, list(rows[0]))
        writer.writeheader()
        writer.writerows(rows)
    return file


@contextlib.contextmanager
def open_page(host: Hosted) -> Iterator[tuple[requests.Session, str]]:
    with host.phone(f"Person {len(host.network.people())}") as (phone, page):
        yield phone, f"{page}data/"


def answer_by_phone(host: Hosted, policy: CampaignPolicy) -> list[float]:
    """Answer the prompts that the page offers, as its scripts would, and return them."""
    offered: dict[int, float] = {}
    with open_page(host) as (phone, data):

        def ask() -> list[dict]:
            reply = phone.post(f"{data}campaigns/1/prompts", json=list(offered))
            return reply.json() if reply.ok else []

        wait_until(ask, "the page's prompts")
        assert phone.get(f"{data}campaigns").json()["campaigns"][0]["is_hosted"]
        while len(offered) < MIN_ITEMS:
            offered |= {each["index"]: float(each["cells"][0]["text"]) for each in ask()}
        asked = uploads.asked_columns(policy)
        answers = {index: items.encode(asked, {"label": label_of(size)}) for index, size in offered.items()}
        body = b"".join(uploads.HEADER.pack(index, len(item)) + item for index, item in answers.items())
        submitted = phone.post(f"{data}submissions", params={"campaign": 1}, data=body)
        assert submitted.ok, submitted.text
    return list(offered.values())


def reveals_in(member: Client, campaign: int) -> list[Revealed]:
    history = member.session.reader.history
    history.refresh()
    return history.find(Revealed, job_id=campaign)


@pytest.fixture(scope="module")
def group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Group]:
    folder = tmp_path_factory.mktemp("group")
    sizes = np.random.default_rng(0).permutation(10_000) / 100
    reference = write_rows(folder / "reference.csv", [{"size": each, "label": label_of(each)} for each in sizes[:200]])
    prompts = write_rows(folder / "prompts.csv", [{"size": each} for each in sizes[-PROMPTS:]])
    with hosting.hosted(folder / "host") as host, contextlib.ExitStack() as stack:

        def join(name: str) -> Client:
            member = host.member(folder / name, name, may_sponsor=name != "ana")
            stack.callback(member.volunteer.stop)
            member.volunteer.start(train=False)  # so that every holder can be asked
            return member

        with ThreadPoolExecutor() as pool:
            sam, ana, eve = pool.map(join, ("sam", "ana", "eve"))
        questions: list[str] = []

        def agree(question: str) -> bool:
            questions.append(question)
            return True

        ana = Client(ana.config, password=PASSWORD, confirm=agree)

        request = CampaignRequest(
            reference=reference, prompts=prompts, reward=1000, items=300, max_items=100, invited_only=False
        )
        campaign = sam.create_campaign(request)
        policy = campaign.status().policy
        assert policy is not None
        by_ana = sizes[-ANSWERED_BY_ANA:].tolist()
        answers = write_rows(folder / "by-ana.csv", [{"size": each, "label": label_of(each)} for each in by_ana])
        ana.campaign(1).submit(answers)
        to_phone = answer_by_phone(host, policy)
        assert not {*to_phone} & {*by_ana}, "the prompts were chosen without the counts"
        wait_until(lambda: len(reveals_in(sam, 1)) == 2, "the phone's reveal")
        campaign.cancel()
        yield Group(host, folder, sam, ana, eve, policy, reveals_in(sam, 1), campaign.wait().cid, questions)


def answers_to(member: Client, peers: Iterable[PeerId], protocol: str, body: bytes) -> set[str]:
    """Send a request to peers, and return the names of their errors, with "served" for a response."""

    async def ask(_: Listener) -> set[str]:
        outcomes = set()
        async with WalletNode(member.session).ephemeral(member.session.reader) as guest:
            assert guest.node.admission is not None
            await guest.node.admission.wait_until_known()
            for peer in peers:
                try:
                    await guest.node.request(peer, protocol, body, timeout=20)
                    outcomes.add("served")
                except RemoteError as error:
                    outcomes.add(error.name)
        return outcomes

    return member.session.run(ask)


def holders(group: Group, cid: Cid) -> list[PeerId]:
    """Return the peer of every running node that has a block."""
    nodes = [file.parent for file in group.folder.rglob("address") if (file.parent / "store").is_dir()]
    having = [node for node in nodes if BlockStore(node / "store").has(cid)]
    return [PeerAddress.parse((node / "address").read_text(encoding="ascii")).peer_id for node in having]


def assert_refused(group: Group, member: Client, cid: Cid, *, least_holders: int) -> None:
    peers = holders(group, cid)
    assert len(peers) >= least_holders
    assert answers_to(member, peers, BLOCKS_PROTOCOL, bytes(cid)) == {"BlockRefusedError"}


def validator_said(group: Group, *parts: str) -> bool:
    logs = group.host.folder.run_folder.glob("validator*.log")
    lines = [line for log in logs for line in log.read_text(encoding="utf-8").splitlines()]
    return any(all(part in line for part in parts) for line in lines)


def test_the_consent_says_who_gets_the_data(group: Group) -> None:
    (question,) = group.questions
    assert "only the host, the sponsor, confirmed people, and members who train" in question


def test_the_sponsor_and_the_host_get_the_rows(group: Group, tmp_path: Path) -> None:
    for name, member in (("sam", group.sam), ("owner", group.host.owner)):
        member.campaign(1).export(tmp_path / f"{name}.parquet")
        assert len(pq.read_table(tmp_path / f"{name}.parquet")) > 200 + ANSWERED_BY_ANA


def test_no_holder_serves_a_submission_to_another_member(group: Group) -> None:
    for reveal in group.reveals:
        payload = Cid.parse(reveal.cid)
        assert_refused(group, group.eve, payload, least_holders=3)  # its payer, the validator and the sponsor
        challenge = bytes(NONCE_BYTES) + bytes(payload)
        assert answers_to(group.eve, holders(group, payload), POSSESSION_PROTOCOL, challenge) == {"BlockRefusedError"}
    assert_refused(group, group.ana, Cid.parse(group.reveals[1].cid), least_holders=3)


def test_commands_say_soon_that_the_data_is_not_for_this_member(group: Group, tmp_path: Path) -> None:
    eve = group.eve
    for attempt in (
        lambda: eve.dataset("campaign:1").export(tmp_path / "rows.parquet"),
        lambda: eve.create_job(JobRequest(model="mlp", data="campaign:1")),
        lambda: eve.dataset(group.dataset).export(tmp_path / "rows.parquet"),
    ):
        started = time.monotonic()
        with pytest.raises(HydraError, match=PRIVATE):
            attempt()
        assert time.monotonic() - started < FETCH_SECONDS


def test_naming_a_submission_in_a_campaign_of_ones_own_gets_nothing(group: Group) -> None:
    eve, stolen = group.eve, group.reveals[0]
    chain = eve.session.signer
    chain.history.refresh()
    terms = campaign_terms(chain.history, 1)

    def open_with(policy: CampaignPolicy) -> int:
        cid = run_with_peers(eve.session, lambda ipfs: ipfs.add(policy.canonical_bytes()))
        offer = replace(lifecycle.opening_event(chain.history, 1).terms, spec_hash=policy.digest(), spec_cid=str(cid))
        return actions.open_job(chain, offer, terms)

    as_reference = open_with(group.policy.replace(reference=stolen.cid, prompts=None))
    own = eve.create_campaign(
        CampaignRequest(
            reference=group.folder / "reference.csv", reward=1000, items=300, max_items=100, invited_only=False
        )
    )
    opening = new_opening(
        chain, own.number, chain.address, (stolen.items_root, stolen.item_count, stolen.cid), bytes(32)
    )
    lot = find_admission(chain.history, own.number, chain.address).lot(opening.commitment, opening.item_count)
    opening.reveal(chain, actions.commit_submission(chain, own.number, lot))
    own.cancel()
    with pytest.raises(HydraError, match="has no dataset"):
        own.wait()

    wait_until(lambda: validator_said(group, f"job {as_reference}:", "declined"), "the validator's refusal")
    assert not chain.escrow.job(as_reference).started_at
    with open_page(group.host) as (phone, data):
        assert not phone.get(f"{data}campaigns/{as_reference}/examples").ok
    assert_refused(group, eve, Cid.parse(stolen.cid), least_holders=3)


def test_a_reference_of_submissions_is_shown_to_nobody(group: Group) -> None:
    campaign = group.sam.create_campaign(CampaignRequest(reference="campaign:1", reward=1000, items=300))
    policy = campaign.status().policy
    assert policy is not None
    assert_refused(group, group.eve, Cid.parse(policy.reference), least_holders=2)
    with open_page(group.host) as (phone, data):
        examples = f"{data}campaigns/{campaign.number}/examples"
        wait_until(lambda: phone.get(examples).ok, "the campaign to appear on the page")
        for _ in range(10):  # the first request would only start the download
            assert phone.get(examples).json() == []
    campaign.cancel()


def test_only_seated_trainers_get_a_jobs_samples(group: Group, tmp_path: Path) -> None:
    sam, eve = group.sam, group.eve
    job = sam.create_job(JobRequest(model="mlp", data="campaign:1", training=TrainingOptions(steps=20)))
    spec, terms = run_with_peers(sam.session, lambda ipfs: load_spec(sam.session.reader, ipfs, job.number))
    _, *samples = WalletNode(sam.session).block_store().walk(Cid.parse(spec.dataset))

    # Eve applies for a seat, which she does not get while she runs no trainer. She also opens the same job herself.
    chain = eve.session.signer
    run_with_peers(eve.session, lambda ipfs: load_spec(chain, ipfs, job.number))
    run_with_peers(eve.session, lambda ipfs: ipfs.pin(Cid.parse(spec.program)))
    registration.stake_up_to(chain, terms.stake)
    registration.join(chain, peer_key.wallet_identity(chain), job.number)
    copy = actions.open_job(chain, lifecycle.opening_event(chain.history, job.number).terms, terms)
    validator = registration.committee_peers(chain, job.number).values()
    journal = (protocol_name(swarm_id(chain, job.number, 0)), b"\x80")
    assert answers_to(sam, validator, *journal) == {"served"}
    assert "served" not in answers_to(eve, validator, *journal)
    assert_refused(group, eve, samples[-1], least_holders=2)

    with contextlib.ExitStack() as stack:
        for name in ("tom", "uma"):
            volunteer = group.host.member(group.folder / name, name).volunteer
            stack.callback(volunteer.stop)
            volunteer.set_limits(busy_limit=1.0)  # or other tests would make it pause
            volunteer.start()
        wait_until(lambda: len(holders(group, samples[-1])) == 4, "the volunteers' downloads")
        assert_refused(group, eve, samples[-1], least_holders=2)
        job.wait()
    job.export(tmp_path / "model")

    wait_until(
        lambda: validator_said(group, f"job {copy}:", f"has not shown that it has {spec.dataset}"),
        "the validator's refusal",
    )
    assert not chain.escrow.job(copy).started_at
    assert_refused(group, eve, samples[-1], least_holders=2)
    with pytest.raises(HydraError, match=PRIVATE):
        eve.job(job.number).verify()
    eve.job(job.number).export(tmp_path / "by-eve")  # the model is for every member
