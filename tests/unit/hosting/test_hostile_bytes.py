"""What a member and its host send each other is refused before it becomes expensive."""

import json

import msgspec
import pytest
import rlp  # type: ignore[import-untyped]  # it ships no types

from hydra_node.chain.embedded import jsonrpc
from hydra_node.chain.embedded.jsonrpc import RefusalError, SimulatedCall
from hydra_node.chain.rpc.errors import NoResponseError
from hydra_node.chain.rpc.transport import MAX_JSON_VALUES, RpcEndpoint
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.hosting.member_api import check_transaction_shape

ADDRESS = "0x" + "11" * 20
TRANSFER = {"to": ADDRESS, "gas": 21_000, "nonce": 0, "chainId": 1, "data": bytes(range(200))}
FEES = {"maxFeePerGas": 2, "maxPriorityFeePerGas": 1}


@pytest.mark.parametrize("fees", [{"gasPrice": 1}, {"gasPrice": 1, "accessList": []}, FEES])
def test_ordinary_transactions_are_flat(fees: dict[str, object]) -> None:
    check_transaction_shape(bytes(Wallet.create().sign_transaction(TRANSFER | fees)))


@pytest.mark.parametrize(
    "raw",
    [b"", b"\x02", rlp.encode([[]] * 1000), rlp.encode([[[[]]]]), b"\x02" + rlp.encode([1, [[bytes(20), []]], 1])],
    ids=["empty", "only a type", "wide", "nested", "access list"],
)
def test_other_transactions_are_refused_undecoded(raw: bytes) -> None:
    with pytest.raises(RefusalError):
        check_transaction_shape(raw)


@pytest.mark.parametrize("fields", [{"params": [{"to": ADDRESS, "unread": [[], []]}]}, {"params": [{}], "id": [[]]}])
async def test_a_request_of_an_unknown_shape_reaches_no_method(fields: dict[str, object]) -> None:
    async def call(message: SimulatedCall) -> str:
        return "called"

    response = await jsonrpc.respond({"call": call}, msgspec.json.encode({"method": "call"} | fields))
    assert "invalid" in json.loads(response)["error"]["message"]


async def test_a_request_with_too_many_values_reaches_no_method() -> None:
    async def call(message: SimulatedCall) -> str:
        return "called"

    params = [{"to": ADDRESS, "unread": [""] * jsonrpc.MAX_JSON_VALUES}]
    response = await jsonrpc.respond({"call": call}, msgspec.json.encode({"method": "call", "params": params}))
    assert "exceeds" in json.loads(response)["error"]["message"]


def test_a_response_with_too_many_values_is_not_parsed() -> None:
    class Crowded(RpcEndpoint):
        def _post(self, body: str, timeout: float) -> tuple[int, bytes]:
            return 200, msgspec.json.encode({"id": 1, "result": [0] * MAX_JSON_VALUES})

    with pytest.raises(NoResponseError, match="exceeds"):
        Crowded("a host").attempt("hydra_welcome", [], 1)
