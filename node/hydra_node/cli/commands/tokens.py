"""`hydra-node stake | unstake | claim | transfer | balance`: manage an account's tokens."""

from typing import Annotated, Literal

import typer

from hydra_node.cli.console.output import Output
from hydra_node.client.client import Client

RoleOption = Annotated[Literal["trainer", "validator"], typer.Option(help="Staking role.")]
AmountArgument = Annotated[str, typer.Argument(help="Amount, such as 100, with or without the token symbol.")]


def stake(amount: AmountArgument, role: RoleOption = "trainer", *, client: Client) -> None:
    """Stake tokens as a trainer or validator. Stake can be slashed for dishonest work.

    Example: hydra-node stake 100 --role trainer
    """
    client.stake(amount, role)


def unstake(
    amount: Annotated[str, typer.Argument(help="Amount to unbond, or all. Omit it to withdraw unbonded stake.")] = "",
    role: RoleOption = "trainer",
    *,
    client: Client,
) -> None:
    """Start unbonding stake, or withdraw unbonded stake.

    To get everything back, use `hydra-node leave`.

    Example: hydra-node unstake 100 ; later: hydra-node unstake
    """
    if amount:
        client.unstake(amount, role)
    else:
        client.withdraw(role)


def transfer(
    amount: Annotated[str, typer.Argument(help='Tokens, such as 100 or all; or gas, such as "0.01 ETH" or "all ETH".')],
    to: Annotated[str, typer.Option(help="Recipient: a local wallet name or an address.")],
    client: Client,
) -> None:
    """Send tokens or gas to another account.

    Example: hydra-node transfer 5 --to friend
    """
    client.transfer(amount, to)


def balance(client: Client, output: Output) -> None:
    """Show balances, stakes and claimable rewards. No password is required.

    Example: hydra-node balance --wallet me
    """
    output.report(client.balance())


def claim(client: Client) -> None:
    """Claim your rewards, fees and refunds.

    Also releases the stake and bonds that jobs no longer need.

    Example: hydra-node claim --wallet me
    """
    client.claim()
