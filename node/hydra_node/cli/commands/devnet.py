"""`hydra-node devnet`: manage a local development network."""

import os
from typing import Annotated

import typer

from hydra_node.chain.amounts import HYDRA_TOKEN, pluralize
from hydra_node.chain.wallet.keystore import WalletNotFoundError
from hydra_node.chain.wallet.password import read_password
from hydra_node.cli.console.account_options import KeystoreOptions, UnlockOptions
from hydra_node.cli.console.options import InvalidOptionError, given_options, positive_amount, reject_without
from hydra_node.cli.console.output import Output, waiting_for
from hydra_node.cli.console.settings import default_devnet
from hydra_node.devnet import chains, lifecycle, network_file, services, workers
from hydra_node.p2p.dualstack import is_unicast_ip
from hydra_node.p2p.host import parse_listen


def up(
    context: typer.Context,
    trainers: Annotated[
        int | None, typer.Option(min=0, max=16, help="Run this many trainers and a validator, and fund --wallet.")
    ] = None,
    chain: Annotated[str, typer.Option(help="Chain backend: embedded, ganache or anvil.")] = "embedded",
    port: Annotated[int | None, typer.Option(min=0, max=65535, help="JSON-RPC port. Default: 8545 if free.")] = None,
    block_time: Annotated[int, typer.Option(min=0, help="Seconds between blocks.")] = 1,
    share: Annotated[str, typer.Option(help="Let other machines join at this IP or IP:PORT. See `invite`.")] = "",
    *,
    account: UnlockOptions,
    output: Output,
) -> None:
    """Start the devnet in the background. It consists of a chain, the contracts and a bootstrap peer.

    With --trainers, it is ready for your first job.

    Example: hydra-node devnet up --trainers 2
    """
    if trainers is None:
        reject_without(context, "--trainers", "wallet", "keystore", "password_file")
    kind = chains.parse_kind(chain)
    if kind is None:
        raise chains.UnknownChainError(f"cannot start external chain {chain}", expected=", ".join(chains.PROGRAMS))
    folder = default_devnet()
    public = _public_address(share) if share else ""
    peer = services.peer(folder)
    proxy = services.proxy(folder)
    running = lifecycle.running(folder)
    if running:
        _require_same_settings(context, running)
    mines_on_demand = (running.block_time if running else block_time) == 0
    if trainers is not None and mines_on_demand:
        raise InvalidOptionError("with --block-time 0, no deadline of a job passes", remedy="restart with another")
    if public and mines_on_demand:
        # Each block is at least a second later than its parent, so anybody could advance time with transactions.
        raise InvalidOptionError("a devnet with --block-time 0 cannot be shared", remedy="restart it with another")
    user = "" if trainers is None else _find_or_create_wallet(account)  # prompts before the slow part
    if running is None:
        # These are left over from a chain that crashed, whose port another may take.
        proxy.down()
        workers.down(folder)
    status = lifecycle.up(folder, kind, block_time=block_time, port=port)
    listen = os.environ.get("HYDRA_LISTEN") or "127.0.0.1:0"
    if public:
        shared: str | None = proxy.up(public)
        address = peer.up(f"{public.rpartition(':')[0]}:{listen.rpartition(':')[2]}")
    else:
        shared = proxy.address()
        address = peer.address() or peer.up(listen)
    network_file.write(folder, status.rpc, (address,))
    then = f"shared at {shared}; for a link, run: hydra-node invite" if shared else "try: hydra-node devnet status"
    text = f"chain {status.chain_id} at {status.rpc}, peer at {address}; {then}"
    output.event(
        "up", text, rpc=status.rpc, chain_id=status.chain_id, peer=address, shared=shared, directory=str(folder)
    )
    if os.environ.get("HYDRA_RPC", "") not in ("", status.rpc):
        # The URL is not shown, because it may contain an API key.
        output.note(
            "WARNING: other commands use the chain in your rpc setting or HYDRA_RPC, which is not this devnet's URL; "
            "unset rpc, deployment and bootstrap (see: hydra-node config --help), or use another HYDRA_HOME"
        )
    if trainers is not None:
        with waiting_for("the validator and the trainers"):
            workers.up(folder, trainers, rpc=status.rpc, peer=address, user=user)
        text = (
            f"a validator and {pluralize(trainers, 'trainer')} are running, and the wallet {account.wallet} "
            "is topped up with test tokens; "
            "next, see: hydra-node job create --help"
        )
        output.event("ready", text, workers=workers.running(folder), wallet=account.wallet, address=user)


def _require_same_settings(context: typer.Context, running: lifecycle.ChainRecord) -> None:
    """Raise InvalidOptionError if the user asks for a setting that the running chain does not have."""
    for name, actual in (("chain", running.kind), ("block_time", running.block_time)):
        given = given_options(context, name)
        if given and context.params[name] != actual:
            raise InvalidOptionError(
                f"the devnet already runs with {given[0]} {actual}", remedy="stop it first: hydra-node devnet down"
            )


def _find_or_create_wallet(account: UnlockOptions) -> str:
    """Return the address of the user's wallet. Asks for a password only to create one."""
    try:
        return account.address()
    except WalletNotFoundError:
        prompt = f"Password for the new wallet {account.wallet}: "
        password = read_password(account.password_file, prompt=prompt, confirm=True)
        return account.wallets().new(account.wallet, password).address


def _public_address(share: str) -> str:
    """Parse `--share` into HOST:PORT. Raises InvalidAddressError, InvalidOptionError."""
    host, port = (share, 0) if is_unicast_ip(share) or ":" not in share else parse_listen(share)
    if not is_unicast_ip(host):
        raise InvalidOptionError(f"cannot share at {share!r}", expected="the IP address at which others reach you")
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def down(output: Output) -> None:
    """Stop the devnet with its validator and trainers, and keep its state.

    Example: hydra-node devnet down
    """
    folder = default_devnet()
    stopped = [
        workers.down(folder),
        services.proxy(folder).down(),
        services.peer(folder).down(),
        lifecycle.down(folder),
    ]
    network_file.remove(folder)
    text = "stopped" if any(stopped) else "nothing was running"
    output.event("down", text, stopped=any(stopped))


def status(output: Output) -> None:
    """Show the devnet's processes and contract addresses.

    Example: hydra-node devnet status
    """
    folder = default_devnet()
    now = lifecycle.running(folder)
    if now is None:
        output.event("status", "no devnet is running; start one: hydra-node devnet up", running=False)
        return
    peer = services.peer(folder).address()
    fields = {
        "running": True,
        "chain": now.kind,
        "chain_id": now.chain_id,
        "rpc": now.rpc,
        "pid": now.pid,
        "directory": folder,
        "peers": [peer] if peer else [],
        "shared": services.proxy(folder).address(),
        "workers": workers.running(folder),
        "contracts": lifecycle.contracts(folder),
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
    wei = positive_amount(amount, HYDRA_TOKEN)
    address = keystore.address_of(wallet)
    lifecycle.fund(default_devnet(), address, wei)
    output.event("funded", f"{HYDRA_TOKEN.format(wei, 'exact')} sent to {address}", address=address, amount_wei=wei)
