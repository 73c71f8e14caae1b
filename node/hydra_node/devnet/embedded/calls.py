"""Call simulation for `eth_call` and `eth_estimateGas`."""

from typing import cast

from eth.abc import ComputationAPI, SignedTransactionAPI, StateAPI
from eth.constants import CREATE_CONTRACT_ADDRESS
from eth.exceptions import Revert
from eth.vm.forks.prague import PragueVM
from eth.vm.spoof import SpoofTransaction
from eth_utils.exceptions import ValidationError

from hydra_node.chain.rpc.errors import REVERTED
from hydra_node.devnet.chains import GAS_LIMIT
from hydra_node.devnet.jsonrpc import RefusalError, SimulatedCall


def execute(state: StateAPI, message: SimulatedCall, gas: int = GAS_LIMIT) -> ComputationAPI:
    """Run a call without changing the state. Raises RefusalError if it fails, with the data of a revert."""
    if message.value > state.get_balance(message.sender):
        raise RefusalError("insufficient funds for transfer")
    snapshot = state.snapshot()
    try:
        unsigned = PragueVM.create_unsigned_transaction(
            nonce=state.get_nonce(message.sender),
            gas_price=0,
            gas=gas,
            to=message.to or CREATE_CONTRACT_ADDRESS,
            value=message.value,
            data=message.payload,
        )
        transaction = cast(SignedTransactionAPI, SpoofTransaction(unsigned, from_=message.sender))
        computation = state.apply_transaction(transaction)
    except ValidationError as error:
        raise RefusalError(f"EVM error: {error}") from error
    finally:
        state.revert(snapshot)
    if computation.is_success:
        return computation
    if isinstance(computation.error, Revert):
        raise RefusalError("execution reverted", REVERTED, f"0x{computation.output.hex()}")
    raise RefusalError(f"EVM error: {computation.error!r}")


def estimate(state: StateAPI, message: SimulatedCall) -> int:
    """Return a gas limit with which the call succeeds. Raises RefusalError if there is none.

    Because of the 63/64 rule, nested calls need slightly more than they use. So the search gallops upward from that.
    """
    computation = execute(state, message)
    gas = GAS_LIMIT - computation.get_gas_remaining() + computation.data_floor_gas
    stride = gas // 32
    while gas < GAS_LIMIT:
        try:
            execute(state, message, gas)
        except RefusalError:
            gas += stride
            stride *= 2
        else:
            return gas
    return GAS_LIMIT
