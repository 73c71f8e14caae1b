"""A transfer is refused if nobody could ever spend what it sends."""

from pathlib import Path

import pytest

from hydra_node.chain.addresses import ZERO_ADDRESS
from hydra_node.chain.contracts.forwarder import find_forwarding
from hydra_node.errors import InvalidOptionError
from tests.support.chain.network import Network
from tests.support.sessions import client_on


def test_nothing_is_sent_to_a_contract_of_the_network_or_to_zero(network: Network, tmp_path: Path) -> None:
    chain = network.client(tokens=9)
    client, deployment = client_on(chain, tmp_path), chain.deployment
    ether = chain.rpc.balance_of(chain.address)
    # The forwarder does not exist yet, so not even ether would be turned back.
    receivers = [ZERO_ADDRESS, deployment.origin.factory, find_forwarding(chain).address]
    for receiver in (*receivers, *deployment.addresses.values()):
        for amount in ("3 wei", "all", "0.001 ETH", "all ETH"):
            with pytest.raises(InvalidOptionError, match="lost for good"):
                client.transfer(amount, receiver.lower())
    assert (chain.token.balance_of(chain.address), chain.rpc.balance_of(chain.address)) == (9, ether)
