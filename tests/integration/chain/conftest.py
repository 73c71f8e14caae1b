"""Local chain processes with the contracts deployed."""

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from hydra_node.devnet.chains import ChainNotInstalledError, ChainSpec, LocalChain, launch
from tests.support.chain.backends import BACKENDS
from tests.support.chain.network import Network


def running(kind: str, directory: Path, block_time: int = 0) -> Iterator[LocalChain]:
    """Launch a chain and stop it when the generator closes."""
    try:
        chain = launch(ChainSpec(kind, block_time=block_time), directory / "chain.log")
    except ChainNotInstalledError as missing:
        pytest.skip(str(missing))
    with chain:
        yield chain


@pytest.fixture(scope="session", params=BACKENDS)
def chain(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalChain]:
    """A chain that mines each transaction at once."""
    yield from running(request.param, tmp_path_factory.mktemp(request.param))


@pytest.fixture(scope="session", params=BACKENDS)
def paced_chain(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalChain]:
    """A chain that mines one block per second."""
    yield from running(request.param, tmp_path_factory.mktemp(request.param), block_time=1)


@pytest.fixture(scope="session")
def anvil(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalChain]:
    """A dedicated Anvil for tests that pause mining or roll back."""
    yield from running("anvil", tmp_path_factory.mktemp("anvil"))


@pytest.fixture(scope="session")
def network(chain: LocalChain, tmp_path_factory: pytest.TempPathFactory) -> Network:
    return Network(chain, tmp_path_factory.mktemp("state"))


@pytest.fixture(scope="session")
def paced_network(paced_chain: LocalChain, tmp_path_factory: pytest.TempPathFactory) -> Network:
    return Network(paced_chain, tmp_path_factory.mktemp("state"))


@pytest.fixture(scope="session")
def anvil_network(anvil: LocalChain, tmp_path_factory: pytest.TempPathFactory) -> Network:
    return Network(anvil, tmp_path_factory.mktemp("state"))


@pytest.fixture
def unused_port() -> int:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return int(listener.getsockname()[1])
