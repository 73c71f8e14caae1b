"""Execute and store the blocks of the embedded chain with py-evm. The chain has a single block producer."""

import logging
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, NamedTuple, Self

from eth.abc import BlockHeaderAPI, ReceiptAPI, SignedTransactionAPI, StateAPI
from eth.chains.base import Chain
from eth.constants import ZERO_HASH32
from eth.db.atomic import AtomicDB
from eth.exceptions import HeaderNotFound, TransactionNotFound
from eth.vm.chain_context import ChainContext
from eth.vm.forks.prague import PragueVM
from eth_typing import Address, BlockNumber, Hash32
from eth_utils.crypto import keccak
from eth_utils.exceptions import ValidationError
from trie.hexary import HexaryTrie

from hydra_node.chain.blocks import GAS_LIMIT
from hydra_node.chain.embedded.store import ChainDatabase, DatabaseUnusableError
from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.system.logs import log_refusal

BASE_FEE = 7
"""The base fee per unit of gas, in wei, which is the same in every block of the embedded chain.

If full blocks raised it, as on Ethereum, one member of a hosted network could make gas unaffordable for all others.
"""
COINBASE = Address(bytes(12) + b"embedded")
_CHAIN_ID_KEY = b"hydra:chain-id"

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class SealedBlock:
    """A mined block of the embedded chain: its header, its transactions, and the receipt of each transaction."""

    header: BlockHeaderAPI
    transactions: Sequence[SignedTransactionAPI]
    receipts: Sequence[ReceiptAPI]


class GenesisAccount(NamedTuple):
    """An account as a new chain has it: its `balance` in wei, and the `nonce` of its first transaction."""

    balance: int = 0
    nonce: int = 0


class _FixedFeeVM(PragueVM):
    """Ethereum's rules, except that the base fee does not follow demand."""

    @classmethod
    def validate_gas(cls, header: BlockHeaderAPI, parent_header: BlockHeaderAPI) -> None:
        """Accept any header, since `EvmChain.build` gives each the same base fee and gas limit."""


class _SharedTimestampVM(_FixedFeeVM):
    """The same rules, except that the producer may give a block its parent's timestamp, as on some rollups."""

    @classmethod
    def validate_header(cls, header: BlockHeaderAPI, parent_header: BlockHeaderAPI) -> None:
        if header.timestamp == parent_header.timestamp:
            header = header.copy(timestamp=header.timestamp + 1)
        super().validate_header(header, parent_header)


def _gas_limit(chain_id: int) -> int:
    """Return the gas of a block. A host's are smaller, since its members wait while a full one is executed."""
    return GAS_LIMIT // 2 if chain_id == HOSTED_CHAIN else GAS_LIMIT


class EvmChain:
    """The blocks and account states of the embedded Ethereum chain, executed by py-evm and stored in a database.

    Calls to `build` must take turns; the other methods are thread-safe. Readers ignore everything above `head`, which
    is the header of the latest block, so a block becomes visible only after it has been committed.
    """

    def __init__(self, database: ChainDatabase, chain: Chain, chain_id: int) -> None:
        self.chain_id = chain_id
        self.gas_limit = _gas_limit(chain_id)
        self.head = chain.get_canonical_head()
        self._database = database
        self._chain = chain
        self._overwrites: list[tuple[Address, int, int]] = []
        # Clients poll only the latest blocks. A larger cache would make a host's memory grow from job to job.
        self._cached_block = lru_cache(64)(self._read_block)

    @classmethod
    def open(
        cls,
        database: ChainDatabase,
        chain_id: int,
        timestamp: int,
        balances: Mapping[Address, int | GenesisAccount],
        *,
        shares_timestamps: bool = False,
    ) -> Self:
        """Open the chain in `database`, or create one that begins at this `timestamp` with these `balances` in wei.

        An account that needs more than a balance is given as a `GenesisAccount`.
        With `shares_timestamps`, a block may have the same timestamp as its parent.

        Raises:
            DatabaseUnusableError: The database holds a chain with another ID.
        """
        vm = _SharedTimestampVM if shares_timestamps else _FixedFeeVM
        rules: Any = Chain.configure("EmbeddedChain", vm_configuration=((0, vm),), chain_id=chain_id)
        if _CHAIN_ID_KEY not in database:
            gas_limit = _gas_limit(chain_id)
            header = {"difficulty": 0, "gas_limit": gas_limit, "timestamp": timestamp, "base_fee_per_gas": BASE_FEE}
            accounts = {
                owner: GenesisAccount(each) if isinstance(each, int) else each for owner, each in balances.items()
            }
            state = {owner: each._asdict() | {"code": b"", "storage": {}} for owner, each in accounts.items()}
            rules.from_genesis(AtomicDB(database), header, state)
            database[_CHAIN_ID_KEY] = chain_id.to_bytes(8)
            database.commit()
        found = int.from_bytes(database[_CHAIN_ID_KEY])
        if found != chain_id:
            raise DatabaseUnusableError(f"the directory holds a chain with id {found}", expected=f"chain id {chain_id}")
        return cls(database, rules(AtomicDB(database)), chain_id)

    def block(self, number: int) -> SealedBlock | None:
        """Return the block with this `number`, or None if it has not been mined yet."""
        return self._cached_block(number) if number <= self.head.block_number else None

    def used_blocks(self, first: int, last: int) -> Iterator[SealedBlock]:
        """Yield the blocks from `first` to `last` inclusive that have transactions. Empty ones are not read."""
        for number in self._database.used_blocks(first, min(last, self.head.block_number)):
            yield self._cached_block(number)

    def find_block(self, block_hash: bytes) -> SealedBlock | None:
        """Return the block with this hash, or None if the chain has none."""
        try:
            return self.block(self._chain.get_block_header_by_hash(Hash32(block_hash)).block_number)
        except HeaderNotFound:
            return None

    def find_transaction(self, transaction_hash: bytes) -> tuple[SealedBlock, int] | None:
        """Return the block that contains the transaction with this hash, and its index there, or None if unmined."""
        try:
            number, index = self._chain.chaindb.get_transaction_index(Hash32(transaction_hash))
        except TransactionNotFound:
            return None
        block = self.block(number)
        return None if block is None else (block, index)

    def state(self, header: BlockHeaderAPI, at_time: int = 0) -> StateAPI:
        """Return a scratch copy of the accounts and storage after a block, for simulating calls without a base fee.

        Calls run at the block's timestamp, or at the chain time `at_time` if that is later.
        """
        context = header.copy(base_fee_per_gas=0, timestamp=max(header.timestamp, at_time))
        blocks = self._chain.chaindb
        ancestors = PragueVM.get_prev_hashes(header.parent_hash, blocks) or ()
        return PragueVM.build_state(blocks.db, context, ChainContext(self.chain_id), ancestors)

    def overwrite_storage(self, contract: Address, slot: int, value: int) -> None:
        """Set a word of a contract's storage at the beginning of the next block, without any transaction."""
        self._overwrites.append((contract, slot, value))

    def build(self, candidates: Sequence[SignedTransactionAPI], timestamp: int, budget: float) -> set[bytes]:
        """Mine the next block: execute the `candidates` in order, and commit the block with this `timestamp` to disk.

        Returns:
            The hashes of the candidates that were mined or are invalid. The others did not fit into `budget` seconds or
            the block's gas limit, or follow a gap in their sender's nonces, and can go into a later block.
        """
        header = self._chain.create_header_from_parent(
            self.head,
            timestamp=timestamp,
            gas_limit=self.gas_limit,
            coinbase=COINBASE,
            mix_hash=keccak(self.head.hash),  # PREVRANDAO
            parent_beacon_block_root=ZERO_HASH32,
        ).copy(base_fee_per_gas=BASE_FEE)
        vm = self._chain.get_vm(header)
        while self._overwrites:
            vm.state.set_storage(*self._overwrites.pop())
        deadline = time.monotonic() + budget
        tried: set[bytes] = set()
        mined = []
        receipts = []
        for transaction in candidates:
            follows_a_gap = transaction.nonce > vm.state.get_nonce(transaction.sender)
            if follows_a_gap or header.gas_used + transaction.gas > self.gas_limit:
                continue
            tried.add(transaction.hash)
            try:
                receipt, _ = vm.apply_transaction(header, transaction)
            except ValidationError as error:
                log_refusal(log, "dropped transaction 0x%s: %s", transaction.hash.hex(), error)
            else:
                header = vm.add_receipt_to_header(header, receipt)
                mined.append(transaction)
                receipts.append(receipt)
            if time.monotonic() >= deadline:
                break

        filled = vm.set_block_transactions_and_withdrawals(vm.get_block(), header, tuple(mined), tuple(receipts))
        block = vm.mine_block(filled).block
        self._chain.chaindb.persist_block(block)
        if mined:
            self._database.mark_used(block.number)
        self._database.commit()
        # This comes last, so that no client sees a block that a crash could still undo.
        self.head = block.header
        # The library's cache is keyed by trie, and each block has new ones. It would keep megabytes of old states.
        HexaryTrie._cached_create_node_to_db_mapping.cache_clear()
        return tried

    def _read_block(self, number: int) -> SealedBlock:
        block = self._chain.get_canonical_block_by_number(BlockNumber(number))
        return SealedBlock(block.header, block.transactions, block.get_receipts(self._chain.chaindb))
