"""`leave` returns everything that a wallet has put in, and gives nothing up on the way."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

import hydra_validator
from hydra_node import Client, Config, HydraError, JobRequest, PaymentOptions, TrainingOptions, events
from hydra_node.chain.bindings.events import Declined
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.daemon import background
from hydra_node.daemon.enrollment import Enrollment
from hydra_node.session.node import WalletNode
from hydra_node.session.registry import Rank, find_daemon, processes, register
from hydra_node.system import supervisor
from tests.support.chain.committee import CAMPAIGN, JOB, skip_time
from tests.support.commands import PASSWORD, Command, save, started, until
from tests.support.hosting import hosted

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
HYDRA = 10**18
FUNDS = 1000 * HYDRA


@pytest.fixture(autouse=True)
def _private_desktop(home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("HYDRA_BUSY_LIMIT", "1")  # other tests keep this machine busy
    yield
    Client(Config(home=home)).volunteer.stop()
    for node in home.glob("nodes/*"):
        background.stop(node)


def funded(home: Path, wallet: str) -> Client:
    password_file = home / "password"
    password_file.touch(0o600)
    password_file.write_text(PASSWORD)
    client = Client(Config(home=home, wallet=wallet, password_file=password_file))
    client.devnet.fund(client.create_wallet(), "1000 HYDRA")
    return client


def is_running(client: Client) -> bool:
    return bool(processes(WalletNode(client.session).folder))


def leave_for_good(client: Client) -> events.Departure:
    """Repeat the command once all stake has unbonded."""
    chain = client.session.signer
    skip_time(chain, chain.stakes.unbond_seconds())
    departure = client.leave()
    assert departure.locked == [] and not is_running(client)
    return departure


def test_a_trainer_and_a_validator_leave_in_the_middle_of_a_job(home: Path, tmp_path: Path) -> None:
    sponsor, tom, vera = (funded(home, name) for name in ("sue", "tom", "vera"))
    chain = sponsor.session.signer
    request = JobRequest(
        model="cnn",
        data=save(tmp_path / "digits.npz", 0, 200),
        training=TrainingOptions(steps=1000, batch=16, min_trainers=1),
        early_stopping=False,
        reward=50,
        payment=PaymentOptions(rate="0.001"),
    )
    with hydra_validator.run(vera, stake=900):
        tom.volunteer.set_limits(cpu_limit=0.1)  # so that the job outlasts the trainer
        tom.volunteer.start(stake=500)
        tom.volunteer.start_at_login()
        job = sponsor.create_job(request)
        assert supervisor.poll(lambda: job.status().certified_steps, 400)

        for client in (tom, vera, sponsor):
            assert job.number in [each.job for each in client.leave().locked]
        assert not is_running(tom) and not tom.volunteer.status().starts_at_login
        assert is_running(vera) and is_running(sponsor) and not job.status().canceled_at
        assert vera.balance().unbonding_wei["validator"] == 0, "it could no longer afford to accuse"

        other = actions.open_job(chain, JOB, CAMPAIGN)

        def refusals() -> list[str]:
            chain.history.refresh()
            return [each.reason for each in chain.history.find(Declined, job_id=other)]

        assert supervisor.poll(refusals, 120) and "leaving" in refusals()[0]
        job.cancel()
        skip_time(chain, chain.escrow.job(job.number).work_end - chain_time(chain.rpc))
        assert supervisor.poll(lambda: job.status().ended_at, 400)
        assert job.status().state == "settled"

        for client in (tom, vera):
            assert not any(each.job for each in client.leave().locked)
        assert not is_running(vera)

    earned = chain.escrow.ledger(job.number).total
    assert earned > 0 and leave_for_good(tom).tokens_wei == FUNDS + earned
    assert leave_for_good(vera).tokens_wei > FUNDS
    skip_time(chain, chain.escrow.job(other).expiry - chain_time(chain.rpc))
    farewell = leave_for_good(sponsor).message
    assert chain.escrow.owed(sponsor.address) == 0
    assert str(sponsor.session.wallet_file.path) in farewell and "pip uninstall" in farewell
    sent = tom.transactions()
    assert tom.leave().locked == [] and len(tom.transactions()) == len(sent)


def test_data_is_still_revealed_and_its_bond_returns(
    home: Path, hydra: Command, campaign: str, committee_member: ChainClient, tmp_path: Path
) -> None:
    ada = funded(home, "ada")
    submit = ("data", "submit", "--wallet", "ada", "--campaign", campaign, "--file", save(tmp_path / "a.npz", 100, 120))
    with started(home, *submit) as contributor:  # it would wait for ever, since the committee has no node
        until(contributor.stdout, "committed")
    ada.volunteer.start(stake=100)
    ada.volunteer.start_at_login()

    left = hydra("leave", "--wallet", "ada", "--yes", timeout=300)
    assert left.returncode == 0 and "the bond and the pay for your data" in left.stdout, left.stderr
    enrollment = Enrollment.load(home)
    assert enrollment and not enrollment.trains and ada.volunteer.status().starts_at_login

    assert supervisor.poll(lambda: ada.submissions()[0].state == "revealed", 120)

    before = ada.balance().tokens_wei
    skip_time(committee_member, committee_member.escrow.job(int(campaign)).expiry - chain_time(committee_member.rpc))
    bond = committee_member.submissions.terms(int(campaign)).bond
    assert leave_for_good(ada).tokens_wei == before + 100 * HYDRA + bond
    assert not ada.volunteer.status().starts_at_login


def test_nothing_stops_without_the_password_or_the_chain_or_under_a_gateway(home: Path) -> None:
    ben = funded(home, "ben")
    ben.volunteer.start(train=False)
    folder = WalletNode(ben.session).folder
    daemon = find_daemon(folder)
    with pytest.raises(HydraError, match="password"):
        Client(ben.config, password="a guess").leave()
    with pytest.raises(HydraError, match="nothing was stopped"):
        Client(replace(ben.config, rpc="http://127.0.0.1:1")).leave()
    with register(folder, Rank.COMMAND) as gateway:
        gateway.update(is_protected=True)
        with pytest.raises(HydraError, match="gateway"):
            ben.leave()
    assert daemon and find_daemon(folder) == daemon


def test_members_leave_a_hosted_network_even_if_they_were_removed(tmp_path: Path) -> None:
    with hosted(tmp_path / "host") as host:
        ann, eve = (host.member(tmp_path / name, name) for name in ("ann", "eve"))
        funds = ann.balance().tokens_wei
        ann.stake(100)
        assert ann.leave().locked and ann.balance().unbonding_wei["trainer"] == 100 * HYDRA
        assert ann.balance().tokens_wei == funds - 100 * HYDRA

        entry = background.login_entry(eve.config.home)
        try:
            eve.volunteer.start(stake=100)
            entry.install(background.command(eve.config.home))
            host.network.remove("eve")
            with pytest.raises(HydraError, match="not confirmed"):
                Client(eve.config, password=PASSWORD, confirm=lambda _: False).leave()
            assert background.enrolled_pid(eve.config.home) and entry.exists()
            with pytest.raises(HydraError, match=r"(?s)everything has stopped, but nothing was claimed.*pip uninstall"):
                Client(eve.config, password=PASSWORD).leave()
            assert not (is_running(eve) or background.enrolled_pid(eve.config.home) or entry.exists())
        finally:
            eve.volunteer.stop()
