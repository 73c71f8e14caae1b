"""Deploy a devnet's contracts and hand out its test funds, from the account that owns all of its tokens at first."""

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

import hydra_node.chain.preload

from eth_account.hdaccount import generate_mnemonic
from eth_account.types import Language

from hydra_node.chain.addresses import parse_address
from hydra_node.chain.contracts import deploy, releases
from hydra_node.chain.contracts.generated import HydraToken
from hydra_node.chain.deployment import Deployment, InvalidDeploymentError
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.devnet.accounts import dev_accounts
from hydra_node.devnet.chains import CHAIN_ID
from hydra_node.devnet.network_file import DEPLOYMENT
from hydra_node.errors import HydraError
from hydra_node.system.filesystem import private_directory, write_private

FUND_ETHER = 10**18


def mnemonic(folder: Path) -> str:
    """Return the secret phrase from which the funded accounts of the devnet in `folder` derive, creating it if needed.

    Each devnet has its own: with the well-known phrase, anybody who can send a transaction would own all its funds.

    Raises:
        HydraError: The devnet has a chain, but its phrase is lost.
    """
    path = folder / "mnemonic"
    if not path.exists():
        if (folder / "data").exists():
            raise HydraError(f"{path} is missing", remedy=f"stop the devnet and delete {folder}")
        write_private(path, generate_mnemonic(12, Language.ENGLISH).encode())
    return path.read_text(encoding="utf-8").strip()


@dataclass(frozen=True, slots=True)
class Deployer:
    """Deploys the contracts of the devnet in `folder`, whose chain runs at `url`, and sends test funds to accounts.

    It signs with the devnet's first prefunded account. Amounts are in wei.
    """

    folder: Path
    url: str

    def is_deployed(self) -> bool:
        """Return whether the devnet's contracts have been deployed.

        Raises:
            HydraError: They were deployed, but the chain has lost them, or they belong to another release.
        """
        if not (self.folder / DEPLOYMENT).exists():
            return False
        deployment = self._deployment()
        try:
            deployment.check(self._connect())
        except InvalidDeploymentError:  # deploying again would give the same addresses, and so hide the loss
            raise HydraError(
                "the chain does not have this devnet's contracts, balances and jobs",
                remedy=f"restore {self.folder / 'data'} and give the --chain that wrote it; "
                f"or, to start with an empty chain, delete {self.folder / DEPLOYMENT}",
            ) from None
        if not releases.is_of_this_release(deployment):  # calls would revert without a reason
            raise HydraError(
                "this devnet has the contracts of another release of Hydra",
                remedy=f"for a new devnet, use another HYDRA_HOME, or stop this one and move {self.folder} away",
            )
        return True

    def deploy(self) -> None:
        """Deploy Hydra's contracts to the devnet and write its deployment file, or resume an interrupted deployment."""
        rpc = self._connect()
        deploy.deploy(rpc, self._sender(rpc), self.folder / DEPLOYMENT)

    def fund(self, account: str, tokens: int) -> None:
        """Send `tokens` wei of the devnet's HYDRA, and one ether for gas, to the address `account`."""
        grants = {parse_address(account): deploy.Funds(FUND_ETHER, tokens)}
        deploy.fund(self._sender(self._connect()), self._deployment(), grants)

    def top_up(self, accounts: Iterable[str], tokens: int) -> None:
        """Send each of the `accounts` what it lacks in order to hold `tokens` wei of HYDRA and one ether for gas."""
        rpc = self._connect()
        deployment = self._deployment()
        token = HydraToken(rpc, deployment.address(HydraToken.NAME))
        grants = {}
        for account in map(parse_address, accounts):
            missing_ether = max(0, FUND_ETHER - rpc.balance_of(account))
            missing_tokens = max(0, tokens - token.balance_of(account))
            grants[account] = deploy.Funds(missing_ether, missing_tokens)
        deploy.fund(self._sender(rpc), deployment, grants)

    def _connect(self) -> Rpc:
        return Rpc(self.url, chain_id=CHAIN_ID)

    def _deployment(self) -> Deployment:
        return Deployment.load(self.folder / DEPLOYMENT)

    def _sender(self, rpc: Rpc) -> Sender:
        key = dev_accounts(mnemonic(self.folder), 1)[0].key
        return Sender(rpc, Wallet.from_key(key), private_directory(self.folder / "deployer"))
