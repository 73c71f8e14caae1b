from string import Formatter

import pytest
from eth_abi.abi import encode
from eth_utils.abi import function_abi_to_4byte_selector, get_abi_input_types

from hydra_node.chain.abi.reverts import _TEMPLATES, all_errors, decode_revert, revert_data, split_words
from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.chain.enums import Role
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.chain.rpc.errors import RpcError

ACCOUNT = "0x2c7536E3605D9C16a7a3D7b1898e529396a65c23"


def data_of(name: str, *args: object) -> bytes:
    error = next(each for each in all_errors().values() if each["name"] == name)
    return function_abi_to_4byte_selector(error) + encode(get_abi_input_types(error), args)


def test_a_custom_error_keeps_its_name_and_arguments() -> None:
    error = decode_revert("StakeManager.stake", data_of("ERC20InsufficientBalance", ACCOUNT, 5 * 10**17, 10**18))
    assert error.error_name == "ERC20InsufficientBalance"
    assert error.error_args == {"sender": ACCOUNT, "balance": 5 * 10**17, "needed": 10**18}
    error.restate(HYDRA_TOKEN)
    assert str(error) == f"StakeManager.stake reverted: {ACCOUNT} has 0.5 HYDRA and 1 HYDRA are needed"


@pytest.mark.parametrize("error", all_errors().values(), ids=lambda error: error["name"])
def test_every_custom_error_has_a_message(error) -> None:
    samples = {"address": ACCOUNT, "string": "text", "bool": True, "bytes": b"", "uint256[4]": [1] * 4}
    values = [samples.get(param["type"], bytes(32) if param["type"] == "bytes32" else 1) for param in error["inputs"]]
    shown = decode_revert("X.y", function_abi_to_4byte_selector(error) + encode(get_abi_input_types(error), values))
    assert shown.error_name == error["name"]
    assert list(shown.error_args) == [param["name"] for param in error["inputs"]]
    assert "\n" not in str(shown)
    assert "{" not in str(shown)


def test_roles_amounts_and_times_are_formatted() -> None:
    error = decode_revert("StakeManager.withdraw", data_of("StillUnbonding", 1, ACCOUNT, 1_800_000_000))
    assert error.error_args["role"] is Role.TRAINER
    assert str(error).endswith(f"the trainer stake can be withdrawn from {format_timestamp(1_800_000_000)}")
    short = decode_revert("StakeManager.requestWithdraw", data_of("InsufficientStake", 0, ACCOUNT, 10**18, 2 * 10**18))
    short.restate(HYDRA_TOKEN)
    assert str(short).endswith("the unallocated validator stake is 1 HYDRA and 2 HYDRA are needed")


def test_bounds_on_amounts_are_in_hydra() -> None:
    fee = decode_revert("X.y", data_of("OutOfRange", "validatorFee", 10**15, 10**18 + 1, 10**20))
    fee.restate(HYDRA_TOKEN)
    assert fee.reason == "validatorFee is 0.001 HYDRA; this deployment allows 1.001 HYDRA to 100 HYDRA"
    assert "units" not in decode_revert("X.y", data_of("OutOfRange", "window", 0, 1, 2)).reason


def test_error_strings_and_panics_are_decoded() -> None:
    text = bytes.fromhex("08c379a0") + encode(["string"], ["too late"])
    assert decode_revert("X.y", text).error_args == {"message": "too late"}
    assert str(decode_revert("X.y", text)) == "X.y reverted: too late"
    overflow = decode_revert("X.y", bytes.fromhex("4e487b71") + encode(["uint256"], [0x11]))
    assert (overflow.error_name, overflow.error_args) == ("Panic", {"code": 0x11})
    assert "overflows" in str(overflow)


@pytest.mark.parametrize("data", [b"", b"\x01\x02", b"\xde\xad\xbe\xef" * 9, bytes.fromhex("08c379a0") + b"\xff" * 40])
def test_undecodable_data_gives_a_one_line_error(data: bytes) -> None:
    shown = str(decode_revert("X.y", data, "execution\nreverted"))
    assert shown.startswith("X.y reverted: ")
    assert "\n" not in shown


@pytest.mark.parametrize(
    "answer",
    [
        {"code": 3, "message": "execution reverted", "data": "0x12345678"},
        {"code": -32000, "message": "VM Exception while processing transaction: revert", "data": "0x12345678"},
        {"code": -32000, "message": "revert", "data": {"hash": "0x", "result": "0x12345678", "reason": None}},
    ],
)
def test_revert_data_is_found_in_every_node_format(answer: dict[str, object]) -> None:
    assert revert_data(RpcError("eth_call", answer)) == bytes.fromhex("12345678")


def test_other_rpc_errors_are_not_reverts() -> None:
    assert revert_data(RpcError("eth_call", {"code": -32000, "message": "insufficient funds"})) is None
    assert revert_data(RpcError("eth_call", {"code": 3, "message": "execution reverted"})) == b""


def test_every_template_matches_a_custom_error() -> None:
    """Renaming an error or argument must not leave an unused template."""
    args = {}
    for error in all_errors().values():
        args.setdefault(error["name"], []).append({param["name"] for param in error["inputs"]})
    for name, text in _TEMPLATES.items():
        used = {field for _, field, _, _ in Formatter().parse(text) if field}
        assert any(used <= each for each in args[name]), name


def test_names_become_words() -> None:
    assert split_words("StakeLocked") == "stake locked"
    assert split_words("BadCidLength") == "bad cid length"
    assert split_words("readyAt") == "ready at"
    assert split_words("ERC20InvalidCap") == "ERC20 invalid cap"
