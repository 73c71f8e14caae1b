"""Eve may sponsor, and chooses the terms that hold others up the longest. Her host ends what she has opened."""

import random
import struct
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from hydra_node import CampaignRequest, Client, HostedNetwork, HydraError, JobRequest, PaymentOptions, TrainingOptions
from hydra_node.campaigns.contributing.submit import new_opening
from hydra_node.chain.abi.codec import encode_call
from hydra_node.chain.bindings.events import BondSettled, Revealed
from hydra_node.chain.contracts import actions
from hydra_node.chain.enums import Role, State
from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.datasets import items
from hydra_node.datasets.readers import ReadOptions
from hydra_node.hosting.members import MemberBook
from hydra_node.protocol.jobs.certified_head import certified_head_of
from hydra_node.system import supervisor
from tests.support import hosting
from tests.support.chain.committee import CAMPAIGN, JOB, stranger_lot
from tests.support.hosting import Hosted

HYDRA = 10**18
DAY = 86_400
LONGEST_WINDOW = 2 * DAY
MINUTES = 600
"""The seconds within which a removal frees everybody, with room for a busy machine. It is far less than a window."""
UNFETCHABLE = replace(JOB, spec_cid="bafkreigh2akiscaildcqabsyg3dfr6chu3fgpregiymsck7e7aqa4s52zy", window=DAY)
"""Terms whose inputs the validator keeps looking for, so that the job stays as it is unless somebody cancels it."""


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosted]:
    with hosting.hosted(tmp_path_factory.mktemp("host")) as running:
        yield running


@pytest.fixture
def eve(host: Hosted, tmp_path: Path) -> Iterator[Client]:
    client = host.member(tmp_path / "eve", "eve", may_sponsor=True)
    yield client
    client.volunteer.stop()


@pytest.fixture
def ann(host: Hosted, tmp_path: Path) -> Iterator[Client]:
    client = host.member(tmp_path / "ann", "ann")
    yield client
    client.volunteer.stop()


def until[T](probe: Callable[[], T | None], seconds: float = MINUTES) -> T:
    found = supervisor.poll(probe, seconds)
    assert found
    return found


def points(seed: int, count: int) -> list[tuple[float, float, str]]:
    """Return points from two clusters, each with the name of its cluster."""
    noise = random.Random(seed)
    centers = [(-1, "low"), (1, "high")] * (count // 2)
    return [(noise.gauss(center, 0.5), noise.gauss(center, 0.5), label) for center, label in centers]


def table(file: Path, seed: int) -> Path:
    file.write_text("x,y,label\n" + "".join(f"{x:.4f},{y:.4f},{label}\n" for x, y, label in points(seed, 60)))
    return file


def test_a_removal_closes_a_campaign_and_its_submissions_are_paid(
    host: Hosted, eve: Client, ann: Client, tmp_path: Path
) -> None:
    request = CampaignRequest(
        reference=table(tmp_path / "examples.csv", seed=1),
        columns=ReadOptions(label="label"),
        reward=500,
        items=300,
        invited_only=False,
        commit_seconds=59 * DAY,
        window=LONGEST_WINDOW,
    )
    number = eve.create_campaign(request).number
    submission = ann.campaign(number).submit(table(tmp_path / "rows.csv", seed=2))
    actions.commit_submission(eve.session.signer, number, stranger_lot(b"never revealed".ljust(32), 10))

    rows = [items.join([struct.pack("<d", x), struct.pack("<d", y), label.encode()]) for x, y, label in points(3, 12)]
    with host.phone("Ada") as (phone, page):

        def is_listed() -> bool:
            return number in [each["number"] for each in phone.get(f"{page}data/campaigns").json()["campaigns"]]

        def takes_upload() -> bool:
            body = b"".join(struct.pack("<II", 0, len(row)) + row for row in rows)
            query = {"campaign": number}
            return phone.post(f"{page}data/submissions", params=query, data=body).ok

        until(is_listed)
        assert takes_upload()
        # The owner agrees only if the question says what will end.
        owner = Client(host.owner.config, confirm=lambda question: f"ends their campaign {number}." in question)
        HostedNetwork(owner).remove(eve.address)
        until(lambda: not is_listed(), seconds=30)
        assert not takes_upload()

    submission.wait(timeout=MINUTES)
    chain = ann.session.reader
    chain.history.refresh()
    assert chain.escrow.claimed(number, ann.address) > 0
    assert chain.history.find(BondSettled, submission_id=submission.number, returned=True)


def open_for_anybody(sponsor: Client, folder: Path) -> int:
    reference = table(folder / "examples.csv", seed=1)
    columns = ReadOptions(label="label")
    request = CampaignRequest(reference=reference, columns=columns, reward=500, items=300, window=60, title=folder.name)
    return sponsor.create_campaign(request).number


def test_an_unrevealed_commitment_does_not_keep_a_quiet_chain_from_paying(
    host: Hosted, eve: Client, ann: Client, tmp_path: Path
) -> None:
    """The round becomes due by time alone, without a block, and nobody but the validator is there to notice."""
    number = open_for_anybody(host.owner, tmp_path)
    ann.campaign(number).submit(table(tmp_path / "rows.csv", seed=2))
    actions.commit_submission(eve.session.signer, number, stranger_lot(b"never revealed".ljust(32), 10))
    host.owner.campaign(number).cancel()
    chain = ann.session.reader
    until(lambda: chain.escrow.claimed(number, ann.address))
    assert chain.escrow.job(number).state == State.SETTLED


def test_withdrawn_data_cannot_be_submitted_by_a_member_who_only_knows_its_name(
    host: Hosted, eve: Client, ann: Client, tmp_path: Path
) -> None:
    number = open_for_anybody(host.owner, tmp_path)
    ann.campaign(number).submit(table(tmp_path / "rows.csv", seed=2)).cancel()
    chain = eve.session.signer
    chain.history.refresh()
    (public,) = chain.history.find(Revealed, job_id=number)
    copy = new_opening(chain, number, eve.address, (public.items_root, public.item_count, public.cid), bytes(32))
    copy.reveal(chain, actions.commit_submission(chain, number, stranger_lot(copy.commitment, copy.item_count)))
    host.owner.campaign(number).cancel()
    until(lambda: chain.escrow.job(number).ended_at)
    assert chain.escrow.ledger(number).total == 0


def test_a_removal_ends_a_job_pays_its_certified_steps_and_frees_the_stake(
    host: Hosted, eve: Client, ann: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HYDRA_BUSY_LIMIT", "1")  # other tests keep this machine busy
    ann.volunteer.start(stake=5000)
    chain = ann.session.reader
    request = JobRequest(
        data=table(tmp_path / "rows.csv", seed=1),
        columns=ReadOptions(label="label"),
        early_stopping=False,
        reward=5000,
        training=TrainingOptions(steps=100_000, min_trainers=1),  # a validator reserves 64 KiB of disk for each
        payment=PaymentOptions(min_stake=5000, duration=13 * DAY, window=LONGEST_WINDOW),
    )
    number = eve.create_job(request).number

    def certified_steps() -> int:
        chain.history.refresh()
        return certified_head_of(chain.history, number).step

    until(certified_steps)
    assert chain.stakes.account_of(Role.TRAINER, ann.address).allocated == 5000 * HYDRA
    # An accusation whose evidence nobody has must not make the validator wait for a window either.
    eve.stake(5000)
    eve.session.signer.training.accuse(number, Role.TRAINER, UNFETCHABLE.spec_cid)

    host.network.remove(eve.address)
    until(lambda: chain.escrow.job(number).canceled_at, seconds=30)
    job = chain.escrow.job(number)
    assert job.work_end - job.canceled_at == 60

    until(lambda: chain.stakes.account_of(Role.TRAINER, ann.address).allocated == 0)
    assert chain.escrow.job(number).state == State.SETTLED
    paid = until(lambda: chain.escrow.claimed(number, ann.address))
    spec = ann.job(number).status().spec
    assert spec is not None
    assert paid == certified_steps() * spec.global_batch * chain.training.view("terms", number).rate_per_sample


def test_an_opening_that_is_mined_after_the_removal_is_canceled_too(host: Hosted, eve: Client) -> None:
    chain = eve.session.signer
    chain.token.approve(chain.escrow.address, 100 * HYDRA)
    assert chain.sender is not None
    earlier = actions.open_job(chain, UNFETCHABLE, CAMPAIGN)
    opening = {
        "to": chain.submissions.address,
        "data": encode_call("SubmissionRegistry", "openCampaign", (UNFETCHABLE, CAMPAIGN)),
        "nonce": int(chain.rpc.request("eth_getTransactionCount", eve.address, "pending"), 16),
        "gas": 1_000_000,
        "gasPrice": 10**9,
        "chainId": HOSTED_CHAIN,
    }
    escrow = host.owner.session.reader.escrow

    host.network.remove(eve.address)
    until(lambda: escrow.job(earlier).ended_at, seconds=30)
    # The host's own connection skips the check of the sender, as a transaction does that is already in the pool.
    host.network._rpc().request("eth_sendRawTransaction", f"0x{chain.sender.wallet.sign_transaction(opening).hex()}")
    until(lambda: escrow.job_count() > earlier and escrow.job(earlier + 1).ended_at, seconds=30)
    assert escrow.job(earlier).canceled_at and escrow.job(earlier + 1).canceled_at


def test_only_the_owner_can_cancel_a_members_job(host: Hosted, eve: Client, ann: Client) -> None:
    chain = eve.session.signer
    first, second = (actions.open_job(chain, replace(UNFETCHABLE, duration=DAY + n), CAMPAIGN) for n in range(2))
    with pytest.raises(HydraError, match="only the host can cancel"):
        ann.campaign(first).cancel()
    assert not chain.escrow.job(first).canceled_at

    host.owner.campaign(first).cancel()
    assert chain.escrow.job(first).state == State.REFUNDED
    assert not chain.escrow.job(second).canceled_at
    eve.campaign(second).cancel()


def test_a_host_that_is_killed_in_a_removal_completes_it(host: Hosted, eve: Client, tmp_path: Path) -> None:
    bob = host.member(tmp_path / "bob", "bob", may_sponsor=True)
    number = actions.open_job(eve.session.signer, UNFETCHABLE, CAMPAIGN)
    server = psutil.Process(host.network.status().pid)
    family = [server, *server.children()]
    server.kill()
    psutil.wait_procs(family, timeout=60)
    MemberBook.load(host.folder.members_file).remove(eve.address).save(host.folder.members_file)

    host.network.start()
    escrow = bob.session.reader.escrow
    until(lambda: escrow.job(number).canceled_at, seconds=60)
    assert not escrow.job(actions.open_job(bob.session.signer, UNFETCHABLE, CAMPAIGN)).canceled_at
