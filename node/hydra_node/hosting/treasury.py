"""The account that deploys a hosted network's contracts, owns all credits at first, and hands them out.

It is also the contracts' operator; see `cancellation`.
"""

from eth_typing import Address
from eth_utils.address import to_canonical_address

from hydra_node.chain.amounts import ETHER, HYDRA_TOKEN
from hydra_node.chain.contracts import deploy, releases
from hydra_node.chain.contracts.plan import Parameters, Profile
from hydra_node.chain.deployment import Deployment, InvalidDeploymentError
from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.errors import HydraError
from hydra_node.hosting.folder import HostFolder
from hydra_node.hosting.members import GroupMember
from hydra_node.system.filesystem import private_directory

OPERATOR = "operator"
GAS_WEI = 10**6 * ETHER.unit
"""The ether, in wei, that each member of a hosted network gets for gas.

It is more than a member can ever spend. Instead of by the cost of gas, the host limits each member by the processor
time of its requests.
"""
TREASURY_WEI = 10**6 * GAS_WEI
PARAMETERS = Parameters(
    Profile.DEVNET,
    supply=50_000_000_000 * HYDRA_TOKEN.unit,  # near the most that the token allows, so that credits are never scarce
    # No phase is shorter than a home link needs to recover. A phase still ends as soon as the validator has voted.
    min_window=60,
    # This is all the notice that the host's own cancellation gives, so it also decides how soon a removal frees stakes.
    notice_seconds=60,
    max_duration=60 * 86_400,
    round_seconds=600,
    # The only validator would also judge an appeal, so a long period would merely delay everybody's pay.
    appeal_seconds=10,
)


def account_of(folder: HostFolder) -> Address:
    """Return the address of a hosted network's treasury, which deploys the contracts and hands out credits."""
    return to_canonical_address(wallet_of(folder).for_host(folder.identity().public_key).address)


def require_this_release(folder: HostFolder) -> None:
    """Raise HydraError if a different release of Hydra has created the hosted network in `folder`.

    The network's contracts cannot be upgraded, so the folder is left unchanged. To go on with that network, or to let
    its members claim their pay, the owner must run the release that created it.
    """
    if not folder.deployment_file.exists():
        return
    deployment = Deployment.load(folder.deployment_file)
    if not releases.is_of_this_release(deployment):
        raise HydraError(
            f"{deployment.mismatch().what}. Its jobs, data, credits and unclaimed pay are unchanged",
            remedy="install that release to go on with it, or to let members claim their pay and export their results; "
            f"or, {_how_to_begin_anew(folder)}",
        )


def _how_to_begin_anew(folder: HostFolder) -> str:
    commands = "hydra-node host stop; hydra-node config unset rpc; hydra-node config unset deployment"
    return f"to host a new network with new credits, run: {commands}; then move {folder.path} away"


def wallet_of(folder: HostFolder) -> Wallet:
    """Return the wallet of a hosted network's treasury, which deploys the contracts and hands out the tokens."""
    return Wallet.from_key(folder.secret("treasury"))


class Treasury:
    """The account that deploys a running hosted network's contracts, and gives its members their tokens and gas.

    Its methods block. With `repairs_outbox`, a damaged transaction outbox is replaced; see `Outbox`.
    """

    def __init__(self, folder: HostFolder, *, repairs_outbox: bool = False) -> None:
        self.folder = folder
        self.rpc = Rpc(folder.access(OPERATOR).url, chain_id=HOSTED_CHAIN)
        state_dir = private_directory(folder.path / "treasury")
        self.sender = Sender(self.rpc, wallet_of(folder), state_dir, repairs_outbox=repairs_outbox)

    def deploy(self) -> Deployment:
        """Deploy the contracts if the network is new, and return their addresses.

        Raises HydraError if they were deployed before but the chain no longer has them.
        """
        file = self.folder.deployment_file
        if not file.exists():
            parameters = Parameters(PARAMETERS.profile, **PARAMETERS.overrides, operator=self.sender.address)
            return deploy.deploy(self.rpc, self.sender, file, parameters)
        deployment = Deployment.load(file)
        try:
            deployment.check(self.rpc)
        except InvalidDeploymentError:  # deploying again would give the same addresses, and so hide the loss
            what = "the chain does not have this network's contracts, balances and jobs"
            raise HydraError(what, remedy=f"restore a backup; or, {_how_to_begin_anew(self.folder)}") from None
        return deployment

    def fund_members(self, deployment: Deployment, *members: GroupMember) -> None:
        """Give new members the tokens with which they start, and ether for gas.

        Those who are funded already get nothing.
        """
        grants = {}
        for member in members:
            # Only a transaction of its own lowers an account's ether, whereas a permit lets others move its credits.
            # The transactions are counted last, so that they include any that has lowered the balance.
            lacking_gas = GAS_WEI - self.rpc.balance_of(member.account)
            has_sent = int(self.rpc.request("eth_getTransactionCount", member.account, "pending"), 16) > 0
            if lacking_gas > 0 and not has_sent:
                grants[member.account] = deploy.Funds(lacking_gas, member.welcome_wei)
        deploy.fund(self.sender, deployment, grants)
