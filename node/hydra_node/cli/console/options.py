"""Checks of option values, which let a command fail before it asks for confirmation."""

import typer

from hydra_node.chain.amounts import Currency
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.tx.transactions import funding_remedy
from hydra_node.errors import HydraError


class InvalidOptionError(HydraError):
    """Invalid value or combination of command-line options."""


def given_options(context: typer.Context, *parameters: str) -> list[str]:
    """Return the flags of those `parameters` that the user set on the command line or in a job file."""
    given = []
    for name in parameters:
        source = context.get_parameter_source(name)
        if source is not None and source.name in ("COMMANDLINE", "DEFAULT_MAP") and context.params[name] is not False:
            given.append(next(each.opts[0] for each in context.command.params if each.name == name))
    return given


def reject_conflicts(context: typer.Context, option: str, *parameters: str) -> None:
    """Raise InvalidOptionError if any of `parameters`, which `option` overrides, was given by the user."""
    for given in given_options(context, *parameters):
        raise InvalidOptionError(f"{given} cannot be used with {option}", remedy=f"remove {given} or {option}")


def reject_without(context: typer.Context, missing: str, *parameters: str) -> None:
    """Raise InvalidOptionError if any of `parameters`, which need what is `missing`, was given by the user."""
    for given in given_options(context, *parameters):
        raise InvalidOptionError(f"{given} has no effect without {missing}", remedy=f"remove it, or add {missing}")


def require_tokens(client: ChainClient, wei: int) -> None:
    """Raise InvalidOptionError if the token balance is below `wei`. Call this before prompting for confirmation."""
    tokens = client.token.balance_of(client.address)
    # An interrupted run of the same command may have spent them. If it has not, the simulation reports the shortage.
    if tokens < wei and not (client.sender and client.sender.recently_interrupted()):
        raise InvalidOptionError(
            f"insufficient balance: {client.address} has {client.currency.format(tokens)}",
            expected=f"at least {client.currency.format(wei, 'up')}",
            remedy=funding_remedy(client.deployment.chain_id, client.address, client.currency.symbol),
        )


def positive_amount(text: str, currency: Currency) -> int:
    """Parse a positive token amount into wei. Raises InvalidAmountError, InvalidOptionError."""
    wei = currency.parse(text)
    if not wei:
        raise InvalidOptionError(f"invalid amount {text!r}", expected="an amount above 0")
    return wei
