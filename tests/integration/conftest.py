"""Fixtures for a per-module devnet."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from hydra_node.chain.contracts.actions import stake
from hydra_node.chain.contracts.client import ChainClient, connect
from hydra_node.chain.enums import Role
from hydra_node.chain.wallet.keystore import WalletStore
from hydra_node.devnet import network_file
from tests.support.chain.committee import form_committee
from tests.support.commands import TITLE, Command, client_of, run_in, save, started, until

Balances = Callable[[], tuple[int, int]]


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """HYDRA_HOME with a running devnet and a funded wallet `me`."""
    folder = tmp_path_factory.mktemp("home")
    try:
        up = run_in(folder, "devnet", "up", "--bare", "--port", "0")
        assert up.returncode == 0, up.stderr
        assert run_in(folder, "wallet", "new", "me").returncode == 0
        assert run_in(folder, "devnet", "fund", "me").returncode == 0
        yield folder
    finally:
        run_in(folder, "devnet", "down")


@pytest.fixture
def hydra(home: Path) -> Command:
    """`hydra-node` on the running devnet."""
    return lambda *arguments, **keywords: run_in(home, *arguments, **keywords)


@pytest.fixture
def balances(home: Path) -> Balances:
    """Read the token and ether balances of `me`, in wei. Any transaction lowers the ether balance."""
    known = network_file.read(home / "devnet")
    assert known is not None
    client = connect(known.rpc, home / "devnet" / "deployment.json")
    address = WalletStore(home / "keystore").require("me").address
    return lambda: (client.token.balance_of(address), int(client.rpc.request("eth_getBalance", address, "latest"), 16))


@pytest.fixture(scope="module")
def committee_member(home: Path) -> ChainClient:
    """A funded account for `form_committee`."""
    assert run_in(home, "wallet", "new", "member").returncode == 0
    assert run_in(home, "devnet", "fund", "member").returncode == 0
    client = client_of(home, "member")
    stake(client, Role.VALIDATOR, 900 * 10**18)
    return client


@pytest.fixture
def campaign(home: Path, hydra: Command, committee_member: ChainClient, tmp_path: Path) -> Iterator[str]:
    """An open campaign with a long commit phase, served by its sponsor."""
    hydra("wallet", "new", "sponsor")
    hydra("devnet", "fund", "sponsor")
    reference = save(tmp_path / "reference.npz", 0, 100)
    arguments: tuple[str, ...] = (
        "campaign",
        "create",
        "--wallet",
        "sponsor",
        "--reference",
        reference,
        "--reward",
        "100 HYDRA",
    )
    arguments += ("--request-id", tmp_path.name, "--window", "600")
    with started(home, *arguments, "--commit-seconds", "900", "--scale", "16", "--title", TITLE) as sponsor:
        number = until(sponsor.stdout, "campaign_created")[-1]["campaign"]
        form_committee(committee_member, number)
        yield str(number)
