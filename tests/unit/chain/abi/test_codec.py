from typing import Any

import pytest
from eth_abi.abi import encode
from eth_utils.abi import event_abi_to_log_topic, get_abi_input_types
from hypothesis import given, settings
from hypothesis import strategies as st

from hydra_node.chain.abi.artifacts import load, names, type_name
from hydra_node.chain.abi.codec import encode_call, from_abi, lenient_codec, to_abi
from hydra_node.chain.bindings.structs import CampaignTerms
from hydra_node.chain.contracts.generated import HydraToken
from hydra_node.chain.enums import ENUMS, Kind, Role, State
from hydra_node.chain.events.logs import LogDecoder, LogRecord
from hydra_node.errors import HydraError
from tests.support.chain.committee import JOB
from tests.support.chain.rpc import InterceptedRpc

ACCOUNT = "0x2c7536E3605D9C16a7a3D7b1898e529396a65c23"
uint32 = st.integers(0, 2**32 - 1)


def round_trip(contract: str, function: str, args: list[Any]) -> list[Any]:
    abi = load(contract).function(function)
    values = lenient_codec().decode(get_abi_input_types(abi), encode_call(contract, function, args)[4:])
    return list(map(from_abi, abi["inputs"], values, strict=True))


def token_returning(data: bytes) -> HydraToken:
    class Constant(InterceptedRpc):
        def request(self, method: str, *params: Any) -> str:
            return f"0x{data.hex()}"

    return HydraToken(Constant(), ACCOUNT)


@settings(deadline=None)  # the first example imports web3.py
@given(st.builds(CampaignTerms, uint32, uint32, st.integers(0, 2**16 - 1), st.integers(0, 2**96 - 1), uint32, uint32))
def test_struct_round_trip(terms: CampaignTerms) -> None:
    assert round_trip("SubmissionRegistry", "openCampaign", [JOB, terms]) == [JOB, terms]


def test_selectors_match_erc20() -> None:
    assert encode_call("HydraToken", "transfer", [ACCOUNT, 1])[:4].hex() == "a9059cbb"
    assert encode_call("HydraToken", "balanceOf", [ACCOUNT.lower()])[:4].hex() == "70a08231"


def test_enum_round_trip() -> None:
    role, amount = round_trip("StakeManager", "stake", [Role.TRAINER, 5])
    assert role is Role.TRAINER
    assert amount == 5


def test_unknown_enum_value_stays_an_int() -> None:
    param = {"type": "uint8", "internalType": "enum State"}
    assert from_abi(param, 200) == 200
    assert from_abi(param, 3) is State.SETTLED


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        ("bytes32", b"short"),
        ("bytes32", "0x" + "11" * 32),
        ("address", "0x11"),
        ("uint256", -1),
        ("uint32", 2**32),
        ("uint256", 1.5),
        ("uint256", True),
        ("string", 5),
        ("bool", 1),
        ("address", "hydra.eth"),
        ("uint8[2]", [1]),
    ],
)
def test_invalid_argument_is_rejected(kind: str, value: object) -> None:
    with pytest.raises(HydraError, match="the call"):
        to_abi([{"name": "value", "type": kind}], [value], "the call")


def test_the_number_of_values_is_checked() -> None:
    with pytest.raises(HydraError, match="was given 1 values"):
        encode_call("HydraToken", "transfer", [ACCOUNT])


def test_invalid_return_data_raises() -> None:
    with pytest.raises(HydraError, match="balanceOf"):
        token_returning(b"\x01").balance_of(ACCOUNT)


def test_invalid_utf8_is_decoded_leniently() -> None:
    """Solidity accepts any bytes as a string, so one malformed CID must not break every reader."""
    data = encode(["bytes", "uint256"], [b"\xff\xfe cid", 7])
    text, number = lenient_codec().decode(["string", "uint256"], data)
    assert token_returning(data).view("name") == text
    assert "cid" in text
    assert number == 7


def test_unknown_contract_or_function_raises() -> None:
    with pytest.raises(HydraError, match="HydraToken"):
        load("../../etc/passwd")
    with pytest.raises(HydraError, match="no function 'steal'"):
        load("HydraToken").function("steal")


def test_the_enums_are_complete() -> None:
    """Every enum in an ABI has its Python counterpart."""
    used = {
        type_name(param)
        for name in names()
        for function in load(name).entries("function")
        for each in (*function["inputs"], *function["outputs"])
        for param in (each, *each.get("components", ()))
        if param["internalType"].startswith("enum ")
    }
    assert used <= ENUMS.keys()
    assert {kind.name for kind in Kind} == {"CAMPAIGN", "TRAINING"}


@pytest.mark.parametrize("topic_count", [0, 1, 3], ids=["no topics", "missing topics", "missing data"])
def test_malformed_log_raises_a_named_error(topic_count: int) -> None:
    staked = next(each for each in load("StakeManager").entries("event") if each["name"] == "Staked")
    topics = [event_abi_to_log_topic(staked), bytes(32), bytes(32)][:topic_count]
    decoder = LogDecoder(InterceptedRpc(), {"StakeManager": ACCOUNT})
    with pytest.raises(HydraError, match="block 7"):
        decoder.event(LogRecord({"address": ACCOUNT, "topics": topics, "data": "0x", "blockNumber": "0x7"}, 0))
