"""The account that deploys a hosted network's contracts, owns all credits at first, and hands them out.

It is also the contracts' operator; see `cancellation`.
"""

from eth_typing import Address
from eth_utils.address import to_canonical_address

from hydra_node.chain.amounts import ETHER, HYDRA_TOKEN
from hydra_node.chain.contracts import deploy
from hydra_node.chain.contracts.plan import Parameters, Profile
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.wallet.keystore import Wallet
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
NOTICE_SECONDS = 60
"""All the notice that the host's own cancellation gives, so it also decides how soon a removal frees stakes."""
PARAMETERS = Parameters(
    Profile.DEVNET,
    supply=50_000_000_000 * HYDRA_TOKEN.unit,  # near the most that the token allows, so that credits are never scarce
    # No phase is shorter than a home link needs to recover. A phase still ends as soon as the validator has voted.
    min_window=60,
    notice_seconds=NOTICE_SECONDS,
    max_duration=60 * 86_400,
    round_seconds=600,
    # The only validator would also judge an appeal, so a long period would merely delay everybody's pay.
    appeal_seconds=10,
)


def address_of(folder: HostFolder) -> str:
    """Return the address of a hosted network's treasury, which deploys the contracts and hands out credits."""
    return wallet_of(folder).for_host(folder.identity().public_key).address


def account_of(folder: HostFolder) -> Address:
    """Return the treasury's `address_of` as the 20 bytes by which py-evm knows it."""
    return to_canonical_address(address_of(folder))


def parameters_for(operator: str) -> Parameters:
    """Return the parameters with which the treasury at the address `operator` deploys a hosted network's contracts."""
    return Parameters(PARAMETERS.profile, **PARAMETERS.overrides, operator=operator)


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
        """Deploy the contracts if the chain is new, and return their addresses."""
        file = self.folder.deployment_file
        if file.exists():
            return Deployment.load(file)
        return deploy.deploy(self.rpc, self.sender, file, parameters_for(self.sender.address))

    def fund_members(self, deployment: Deployment, *members: GroupMember) -> None:
        """Give new members the tokens with which they start, and ether for gas.

        Those who are funded already get nothing.
        """
        grants = {}
        for member in members:
            # Only a transaction of its own lowers an account's ether, whereas a permit lets others move its credits.
            # The transactions are counted last, so that they include any that has lowered the balance.
            lacking_gas = GAS_WEI - self.rpc.balance_of(member.account)
            first, latest = (
                self.rpc.request("eth_getTransactionCount", member.account, at) for at in ("0x0", "pending")
            )
            if lacking_gas > 0 and first == latest:
                grants[member.account] = deploy.Funds(lacking_gas, member.welcome_wei)
        deploy.fund(self.sender, deployment, grants)
