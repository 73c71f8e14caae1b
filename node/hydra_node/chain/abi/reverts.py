"""Decoding of revert data into custom errors with readable messages."""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import IntEnum
from functools import cache
from typing import Any

from eth_abi.exceptions import DecodingError
from eth_utils.abi import function_abi_to_4byte_selector, get_abi_input_types

from hydra_node.chain.abi.artifacts import load, names
from hydra_node.chain.abi.codec import from_abi, offline_web3
from hydra_node.chain.amounts import format_hydra
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.chain.rpc.errors import RpcError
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

_TEMPLATES = {
    "ERC20InsufficientBalance": "{sender} has {balance:hydra} and {needed:needed} are needed",
    "ERC20InsufficientAllowance": "{spender} may spend {allowance:hydra} and {needed:needed} are needed: approve first",
    "ERC20InvalidReceiver": "{receiver} cannot receive tokens",
    "ERC2612ExpiredSignature": "the permit expired at {deadline}",
    "ERC2612InvalidSigner": "the permit is signed by {signer}, not by {owner}",
    "Unauthorized": "{account} may not do this",
    "AccusationsClosed": "job {jobId} accepts accusations from its first attempt until its closing round is final",
    "AlreadyVoted": "{validator} has already acted in this phase",
    "BallotMismatch": "the ballot does not match the commitment of {validator}",
    "BelowMinimumStake": "a stake of {active:hydra} is under the minimum of {minimum:needed}",
    "BondNotReleasable": "the bond of accusation {number} awaits a final round, or is already released or forfeited",
    "CampaignFull": "the campaign has reached its limit of {limit} submissions",
    "CommitClosed": "campaign {jobId} is not accepting submissions",
    "CommitmentMismatch": "the revealed values do not match the commitment",
    "Paused": "the guardian has paused new jobs until {until:time}",
    "InexactTransfer": "the token takes a fee on transfers, which Hydra does not support",
    "InsufficientStake": "the unallocated {role} stake is {unallocated:hydra} and {requested:needed} are needed",
    "InvalidProof": "the proof does not match the published rewards",
    "NoAttempt": "training has not begun in job {jobId}",
    "NoPeerBound": "{wallet} has not bound a peer identity",
    "NoQuorum": "the signers have a weight of {weight}, and {quorum} is needed",
    "NotAppealable": "round {round} of job {jobId} is final, under appeal or without a result",
    "NotCancellable": "job {jobId} has ended or is already canceled",
    "NotMember": "{validator} is not on the committee of job {jobId}, or another move came first",
    "NotSponsor": "{caller} is not the job's sponsor",
    "NotTrainer": "{account} has not joined the job, has left it or is banned",
    "NothingToClaim": "{account} has nothing to claim: {claimed:hydra} of {cumulative:hydra} are paid",
    "OutOfRange": "{name} is {value}; this deployment allows {min} to {max}",
    "OutsideRevealWindow": "reveals are accepted from {commitEnd:time} to {revealEnd:time}",
    "QuotaExhausted": "job {jobId} accepts no more accusations from {accuser} until its next round is final",
    "SignatureExpired": "the signature expired at {deadline:time}",
    "StillThawing": "the {role} stake can be withdrawn from {readyAt:time}",
}


class RevertedError(HydraError):
    """A call reverted with the custom error `error_name(error_args)`.

    `transaction` is the hash of the failed transaction, or empty if the simulation reverted and nothing was sent.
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


@cache
def all_errors() -> Mapping[bytes, Any]:
    """Return the error ABIs of all contracts by selector, since reverts bubble up from nested calls."""
    custom = [error for name in names() for error in load(name).entries("error")]
    return {function_abi_to_4byte_selector(error): error for error in custom + _BUILTIN_ERRORS}


def decode_revert(call: str, data: bytes, message: str = "", *, transaction: str = "") -> RevertedError:
    """Decode revert data, falling back to the node's `message` if the data is empty."""
    error = all_errors().get(data[:4])
    if error is None:
        name = f"0x{data[:4].hex()}" if data else ""
        reason = f"unknown error 0x{data.hex()[:200]}" if data else message or "no reason was given"
        return RevertedError(call, name, {}, " ".join(reason.split())[:300], transaction=transaction)
    name = error["name"]
    try:
        values = offline_web3().codec.decode(get_abi_input_types(error), data[4:])
    except DecodingError:
        return RevertedError(
            call, name, {}, f"{split_words(name)}, with undecodable arguments", transaction=transaction
        )
    args = {param["name"] or f"value{i}": from_abi(param, values[i]) for i, param in enumerate(error["inputs"])}
    return RevertedError(call, name, args, _format_reason(name, args), transaction=transaction)


def _format_reason(name: str, args: Mapping[str, Any]) -> str:
    if name == "Error":
        return str(args["message"])[:300]
    if name == "Panic":
        return _PANICS.get(args["code"], f"the contract panicked (code {args['code']:#x})")
    if name == "OutOfRange" and args["name"].lower().endswith(("bond", "fee", "reward", "stake")):
        value, low, high = (
            format_hydra(args["value"], "exact"),
            format_hydra(args["min"], "up"),
            format_hydra(args["max"]),
        )
        args = {**args, "value": value, "min": low, "max": high}
    try:
        return _TEMPLATES[name].format_map({key: _TemplateArg(value) for key, value in args.items()})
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
    """Return the revert data (`data`, or `data.result` on Ganache), or None if the error is not a revert."""
    data = _find_hex(error.data)
    if data is not None:
        return data
    return b"" if error.code == 3 or "revert" in error.message.lower() else None


def _find_hex(data: Any) -> bytes | None:
    if isinstance(data, str) and re.fullmatch(r"0x([0-9a-fA-F]{2})*", data):
        return bytes.fromhex(data[2:])
    if isinstance(data, dict):
        for key in ("data", "result", "output", "return"):
            if (found := _find_hex(data.get(key))) is not None:
                return found
    return None


class _TemplateArg:
    """A template argument. The format specs `hydra` and `needed` round wei down and up; `time` renders timestamps."""

    def __init__(self, value: Any) -> None:
        self._value = value

    def __format__(self, spec: str) -> str:
        if spec in ("hydra", "needed"):
            return format_hydra(self._value, "up" if spec == "needed" else "down")
        return _date(self._value) if spec == "time" else _plain(self._value)


def _date(seconds: int) -> str:
    if seconds > _MAX_TIMESTAMP:
        return f"second {seconds}"
    return format_timestamp(seconds)


def _plain(value: Any) -> str:
    if isinstance(value, IntEnum):
        return value.name.lower()
    return f"0x{value.hex()}" if isinstance(value, bytes) else str(value)
