"""`hydra-node devnet`: manage a local development network."""

import os
from typing import Annotated

import typer

from hydra_node.chain.amounts import HYDRA_TOKEN, pluralize
from hydra_node.chain.wallet.keystore import WalletNotFoundError
from hydra_node.chain.wallet.password import read_password
from hydra_node.cli.console.account_options import KeystoreOptions, UnlockOptions
from hydra_node.cli.console.options import reject_without
from hydra_node.cli.console.output import Output, waiting_for
from hydra_node.cli.console.settings import default_devnet
from hydra_node.devnet.network import Devnet


def up(
    context: typer.Context,
    trainers: Annotated[
        int | None, typer.Option(min=0, max=16, help="Run this many trainers and a validator, and fund --wallet.")
    ] = None,
    chain: Annotated[str | None, typer.Option(help="For a new devnet: embedded (default), ganache or anvil.")] = None,
    port: Annotated[int | None, typer.Option(min=0, max=65535, help="JSON-RPC port. Default: 8545 if free.")] = None,
    block_time: Annotated[int | None, typer.Option(min=0, help="Seconds between blocks. At first, 1.")] = None,
    share: Annotated[str, typer.Option(help="Let other machines join at this IP or IP:PORT. See `invite`.")] = "",
    *,
    account: UnlockOptions,
    output: Output,
) -> None:
    """Start the devnet in the background. It consists of a chain, the contracts and a bootstrap peer.

    With --trainers, it is ready for your first job. After `devnet down`, it resumes with the same chain and workers.

    Example: hydra-node devnet up --trainers 2
    """
    if trainers is None:
        reject_without(context, "--trainers", "wallet", "keystore", "password_file")
    user = "" if trainers is None else _find_or_create_wallet(account)  # prompts before the slow part
    devnet = Devnet(default_devnet())
    listen = os.environ.get("HYDRA_LISTEN", "")
    with waiting_for("the devnet"):
        status = devnet.up(
            chain=chain, trainers=trainers, block_time=block_time, port=port, share=share, listen=listen, user=user
        )
    then = "try: hydra-node devnet status"
    if status.shared:
        then = f"shared at {status.shared}; for a link, run: hydra-node invite"
    output.event(
        "up",
        f"{status.chain} chain {status.chain_id} at {status.rpc}, peer at {status.peer}; {then}",
        chain=status.chain,
        rpc=status.rpc,
        chain_id=status.chain_id,
        peer=status.peer,
        shared=status.shared,
        directory=str(devnet.folder),
    )
    if os.environ.get("HYDRA_RPC", "") not in ("", status.rpc):
        # The URL is not shown, because it may contain an API key.
        output.note(
            "WARNING: other commands use the chain in your rpc setting or HYDRA_RPC, which is not this devnet's URL; "
            "unset rpc, deployment and bootstrap (see: hydra-node config --help), or use another HYDRA_HOME"
        )
    if status.workers:
        text = f"a validator and {pluralize(len(status.workers) - 1, 'trainer')} are running"
        funded = {}
        if user:
            text += f", and the wallet {account.wallet} is topped up with test tokens"
            funded = {"wallet": account.wallet, "address": user}
        output.event("ready", f"{text}; next, see: hydra-node job create --help", workers=status.workers, **funded)


def _find_or_create_wallet(account: UnlockOptions) -> str:
    """Return the address of the user's wallet. Asks for a password only to create one."""
    try:
        return account.address()
    except WalletNotFoundError:
        prompt = f"Password for the new wallet {account.wallet}: "
        password = read_password(account.password_file, prompt=prompt, confirm=True)
        return account.wallets().new(account.wallet, password).address


def down(output: Output) -> None:
    """Stop the devnet with its validator and trainers, and keep its state.

    Example: hydra-node devnet down
    """
    stopped = Devnet(default_devnet()).down()
    output.event("down", "stopped" if stopped else "nothing was running", stopped=stopped)


def status(output: Output) -> None:
    """Show the devnet's processes and contract addresses.

    Example: hydra-node devnet status
    """
    folder = default_devnet()
    now = Devnet(folder).status()
    if now is None:
        output.event("status", "no devnet is running; start one: hydra-node devnet up", running=False)
        return
    fields = {
        "running": True,
        "chain": now.chain,
        "chain_id": now.chain_id,
        "rpc": now.rpc,
        "pid": now.pid,
        "directory": folder,
        "peers": [now.peer] if now.peer else [],
        "shared": now.shared,
        "workers": now.workers,
        "contracts": now.contracts,
    }
    output.details("status", fields)


def fund(
    wallet: Annotated[str, typer.Argument(help="Recipient: a local wallet name or an address.")],
    amount: Annotated[str, typer.Option(help="Amount of tokens to send.")] = "1000 HYDRA",
    *,
    keystore: KeystoreOptions,
    output: Output,
) -> None:
    """Fund an account with devnet tokens and ether for gas.

    Example: hydra-node devnet fund me
    """
    address = keystore.address_of(wallet)
    wei = Devnet(default_devnet()).fund(address, amount)
    output.event("funded", f"{HYDRA_TOKEN.format(wei, 'exact')} sent to {address}", address=address, amount_wei=wei)
