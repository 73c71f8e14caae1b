"""Ask the host of a hosted network for its contracts, which also gives a member its first credits on that chain."""

import msgspec

from hydra_node.chain.contracts.verification import verify
from hydra_node.chain.deployment import Deployment, InvalidDeploymentError
from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.chain.rpc import greeting
from hydra_node.chain.rpc.client import Rpc

WELCOME_SECONDS = 120.0  # a whole class may be joining, and each newcomer is funded by a transaction


def fetch_deployment(url: str) -> Deployment:
    """Return the verified contracts of the hosted network that a member reaches at the `hosted://` `url`. Blocking.

    Raises:
        InvalidDeploymentError: The host's contracts are not this release's.
        RpcUnavailableError: The host does not answer.
    """
    rpc = Rpc(url, chain_id=HOSTED_CHAIN, retry_timeout=WELCOME_SECONDS)
    try:
        deployment = Deployment.from_decoded(rpc.request(greeting.WELCOME))
    except msgspec.ValidationError:
        raise InvalidDeploymentError("the host has sent an invalid list of contracts") from None
    # Otherwise, its user could be told to send real funds to an account whose view of the chain the host controls.
    if deployment.chain_id != HOSTED_CHAIN:
        raise InvalidDeploymentError("the host claims to run a public chain", remedy="do not use this link")
    verify(rpc, deployment)
    return deployment
