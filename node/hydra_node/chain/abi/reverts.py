"""Decode the data with which a contract call reverts into an exception with a readable message."""

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from enum import IntEnum
from functools import cache
from string import Formatter
from typing import Any

from eth_abi.exceptions import DecodingError
from eth_utils.abi import function_abi_to_4byte_selector, get_abi_input_types

from hydra_node.chain.abi.artifacts import load, names
from hydra_node.chain.abi.codec import from_abi, lenient_codec
from hydra_node.chain.amounts import BASE_UNITS, Currency
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.chain.rpc.errors import REVERTED, RpcError
from hydra_node.errors import HydraError

_BUILTIN_ERRORS: list[Any] = [
    {"type": "error", "name": "Error", "inputs": [{"name": "message", "type": "string"}]},
    {"type": "error", "name": "Panic", "inputs": [{"name": "code", "type": "uint256"}]},
]
_MAX_TIMESTAMP = 253402300799  # the end of the year 9999
_PANICS = {
    0x01: "an assertion failed",
    0x11: "an amount overflows",
    0x12: "a division by zero",
    0x32: "an index is out of range",
}

_AMOUNT_OUT_OF_RANGE = "{name} is {value:exact}; this deployment allows {min:up} to {max:down}"
_TEMPLATES = {
    "ERC20InsufficientBalance": "{sender} has {balance:down} and {needed:up} are needed",
    "ERC20InsufficientAllowance": "{spender} may spend {allowance:down} and {needed:up} are needed: approve first",
    "ERC20InvalidReceiver": "{receiver} cannot receive tokens",
    "Unauthorized": "{account} may not do this",
    "AccusationsClosed": "job {jobId} accepts accusations from its first launch until its closing round is final",
    "AlreadyInvited": "{invitation} already has an invitation; revoke it if it is unused, or add a link",
    "AlreadyVoted": "{validator} has already acted in this phase",
    "BallotMismatch": "the ballot does not match the commitment of {validator}",
    "BelowMinimumStake": "a stake of {active:down} is under the minimum of {minimum:up}",
    "BondNotReleasable": "the bond of accusation {number} awaits a final round, or is already released or forfeited",
    "CampaignFull": "the campaign has reached its limit of {limit} submissions",
    "CommitClosed": "campaign {jobId} is not accepting submissions",
    "CommitmentMismatch": "the revealed values do not match the commitment",
    "Paused": "the guardian has paused new jobs until {until:time}",
    "InexactTransfer": "the token takes a fee on transfers, which Hydra does not support",
    "InsufficientStake": "the unallocated {role} stake is {unallocated:down} and {requested:up} are needed",
    "InvalidProof": "the proof does not match the published rewards",
    "NoLaunch": "training has not begun in job {jobId}",
    "NotNamed": "the sponsor of job {jobId} has not named {wallet} as a trainer",
    "NoPeerBound": "{wallet} has not bound a peer identity",
    "NoQuorum": "the signers have a weight of {weight}, and {quorum} is needed",
    "NotAppealable": "round {round} of job {jobId} is final, under appeal or without a result",
    "NotCancelable": "job {jobId} has ended or is already canceled",
    "NotGuaranteed": "others came first, and the budget now covers only {guaranteed} of these {itemCount} items",
    "NotInvited": "{contributor} has no valid invitation to campaign {jobId}",
    "NotMember": "{validator} is not on the committee of job {jobId}, or another move came first",
    "NotRevocable": "campaign {jobId} has no unused invitation {invitation}",
    "NotOperator": "{caller} is not the network's operator",
    "NotSponsor": "{caller} is not the job's sponsor",
    "NotTrainer": "{account} has not joined the job, has left it or is banned",
    "NotWaiting": "{account} has not joined the job, or has been given a seat",
    "NothingToClaim": "{account} has nothing to claim: {claimed:down} of {cumulative:down} are paid",
    "OutOfRange": "{name} is {value}; this deployment allows {min} to {max}",
    "QuotaExhausted": "job {jobId} accepts no more accusations from {accuser} until its next round is final",
    "RevealTooLate": "submission {submissionId} had to be revealed before {revealBy:time}",
    "SignatureExpired": "the signature expired at {deadline:time}",
    "TooManyItems": "the submission has {itemCount} items, and there is room for {room}",
    "NothingUnbonding": "no {role} stake is unbonding; begin with: hydra-node unstake AMOUNT --role {role}",
    "StillUnbonding": "the {role} stake can be withdrawn from {readyAt:time}",
}


class RevertedError(HydraError):
    """A contract rejected a call, either in simulation or in a mined transaction.

    Attributes:
        call: The name of the call, such as "JobEscrow.claim".
        error_name: The name of the Solidity error, such as "NothingToClaim".
        error_args: The arguments of that error, by name.
        reason: The error as a phrase for people.
        transaction: The hash of the failed transaction, or "" if the simulation reverted and nothing was sent.
    """

    def __init__(
        self, call: str, error_name: str, error_args: Mapping[str, Any], reason: str, *, transaction: str = ""
    ) -> None:
        self.call = call
        self.error_name = error_name
        self.error_args = dict(error_args)
        self.transaction = transaction
        self.reason = reason
        super().__init__(f"{call} reverted: {reason}" + (f" (transaction {transaction})" if transaction else ""))

    def restate(self, currency: Currency) -> None:
        """Rewrite the error's message to show amounts in `currency`, instead of in the token's smallest unit."""
        if self.error_args:
            reason = _format_reason(self.error_name, self.error_args, currency)
            self.what = self.what.replace(self.reason, reason)
            self.reason = reason


class TokenRefusedError(RevertedError):
    """The token contract refused a transfer. Hydra infers that from a revert that its own contracts do not raise.

    An issuer may block an account or pause its token for any length of time. So retry rarely, and go on serving other
    accounts.
    """


@contextmanager
def explain_reverts(currency: Callable[[], Currency]) -> Iterator[None]:
    """Improve any `RevertedError` that the block raises, before passing it on.

    Amounts in its message are shown in the network's currency, which `currency` returns. A revert that came from the
    token's contract becomes a `TokenRefusedError`.
    """
    try:
        yield
    except RevertedError as error:
        error.restate(currency())
        if not _is_foreign(error):
            raise
        refusal = TokenRefusedError(
            error.call, error.error_name, error.error_args, error.reason, transaction=error.transaction
        )
        refusal.remedy = (
            f"check the payer's balance of {currency().symbol}, and that the token's issuer has neither blocked one of "
            "the accounts nor paused transfers"
        )
        raise refusal from None


def _is_foreign(error: RevertedError) -> bool:
    if not error.error_name:
        return not error.transaction  # a mined one may have run out of gas or lost a race
    return error.error_name in ("Error", "SafeERC20FailedOperation") or error.error_name.startswith("0x")


@cache
def all_errors() -> Mapping[bytes, Any]:
    """Return the ABI entries of the errors of all packaged contracts, by their 4-byte selector.

    One table serves all contracts, since a revert bubbles up from nested calls.
    """
    custom = [error for name in names() for error in load(name).entries("error")]
    return {function_abi_to_4byte_selector(error): error for error in custom + _BUILTIN_ERRORS}


def decode_revert(call: str, data: bytes, message: str = "", *, transaction: str = "") -> RevertedError:
    """Build, without raising it, the exception that describes why a contract call reverted.

    Args:
        call: The name of the call, for the message.
        data: The revert data, which is an encoded Solidity error.
        message: The node's own message, which is used if `data` is empty.
        transaction: The hash of the transaction, if it was mined.
    """
    error = all_errors().get(data[:4])
    if error is None:
        name = f"0x{data[:4].hex()}" if data else ""
        reason = f"unknown error 0x{data.hex()[:200]}" if data else message or "no reason was given"
        return RevertedError(call, name, {}, " ".join(reason.split())[:300], transaction=transaction)
    name = error["name"]
    try:
        values = lenient_codec().decode(get_abi_input_types(error), data[4:])
    except DecodingError, OverflowError, UnicodeDecodeError:
        return RevertedError(
            call, name, {}, f"{split_words(name)}, with undecodable arguments", transaction=transaction
        )
    args = {param["name"] or f"value{i}": from_abi(param, values[i]) for i, param in enumerate(error["inputs"])}
    return RevertedError(call, name, args, _format_reason(name, args, BASE_UNITS), transaction=transaction)


def _format_reason(name: str, args: Mapping[str, Any], currency: Currency) -> str:
    if name == "Error":
        return " ".join(args["message"].split())[:300]
    if name == "Panic":
        return _PANICS.get(args["code"], f"the contract panicked (code {args['code']:#x})")
    if name == "OutOfRange" and args["name"].lower().endswith(("bond", "fee", "reward", "stake")):
        return _Wording(currency).format(_AMOUNT_OUT_OF_RANGE, **args)
    try:
        return _Wording(currency).format(_TEMPLATES[name], **args)
    except KeyError:
        # There is no template, or it belongs to an error with the same name and different arguments.
        pass
    details = ", ".join(f"{split_words(key)} {_plain(value)}" for key, value in args.items())
    return f"{split_words(name)} ({details})" if details else split_words(name)


def split_words(name: str) -> str:
    """Split an identifier into words: BondTooSmall -> bond too small."""
    spaced = re.sub(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])|_", " ", name)
    return " ".join(word if word.isupper() and len(word) > 1 else word.lower() for word in spaced.split())


def revert_data(error: RpcError) -> bytes | None:
    """Extract the encoded Solidity error from a node's JSON-RPC error, or return None if the error is not a revert.

    Nodes put the data in different fields. The result is empty for a revert without data.
    """
    data = _find_hex(error.data)
    if data is not None:
        return data
    return b"" if error.code == REVERTED or "revert" in error.message.lower() else None


def _find_hex(data: Any) -> bytes | None:
    if isinstance(data, str) and re.fullmatch(r"(Reverted )?0x([0-9a-fA-F]{2})*", data):  # Nethermind adds the word
        return bytes.fromhex(data.partition("0x")[2])
    if not isinstance(data, dict):
        return None
    nested = (_find_hex(data.get(key)) for key in ("data", "result", "output", "return"))
    return next((found for found in nested if found is not None), None)


@dataclass
class _Wording(Formatter):
    """Fills in a template. A field's format is `time` for a timestamp, or the `Rounding` of an amount."""

    currency: Currency

    def format_field(self, value: Any, format_spec: Any) -> str:
        if format_spec == "time":
            return format_timestamp(value) if value <= _MAX_TIMESTAMP else f"second {value}"
        return self.currency.format(value, format_spec) if format_spec else _plain(value)


def _plain(value: Any) -> str:
    if isinstance(value, IntEnum):
        return value.name.lower()
    return f"0x{value.hex()}" if isinstance(value, bytes) else str(value)
