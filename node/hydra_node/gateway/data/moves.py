"""Move the pay of a public gateway's visitor from the page's key to any address, with the gateway paying the gas.

Anybody can make keys, and pass the same tokens from one to the next. A balance is therefore no reason to pay for a
move. The reason is *pay that the account has earned through this gateway since its last move*. Each move also counts
against the day's budget for gas.
"""

import contextlib
import secrets
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from typing import Any

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.contracts.forwarder import MOVE_GAS, Forwarding, TokenMove, find_forwarding, loses_funds_at
from hydra_node.chain.tx import state_prices
from hydra_node.chain.tx.fees import market_fees
from hydra_node.chain.tx.transactions import TransactionRejectedError
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.chain.wallet.signatures import recover_typed_data_signer
from hydra_node.gateway.data.budget import BudgetedRelayer
from hydra_node.gateway.data.uploads import RelayRefusedError

VALID_SECONDS = 3600
"""For how long the signatures of a move are valid."""
MAX_ATTEMPTS = 3
"""How many transactions the gateway sends for the same pay. An owner makes one fail by spending the tokens first."""


@dataclass(frozen=True, slots=True)
class MoveAttempt:
    """The gateway's stored record of a transaction that it has paid for in order to move a visitor's tokens.

    Attributes:
        account: The owner of the tokens.
        earned: The wei that the account had earned through this gateway by then.
        nonce: The number of the account's earlier moves. If the forwarder counts more, a move has followed.
        subnet: The IP subnet whose share of the budget pays.
        gas: The wei of ether that the budget has set aside.
        created_at: The chain time of the attempt.
        recipient: Where the tokens were to go, or "" if the transaction has failed, or was sent by an earlier release.
        amount: The wei that were to go there.
    """

    account: str
    earned: int
    nonce: int
    subnet: str
    gas: int
    created_at: int
    recipient: str = ""
    amount: int = 0


def require_new_pay(earned: int, nonce: int, attempts: Sequence[MoveAttempt], least: int) -> None:
    """Raise RelayRefusedError unless an account has earned enough, since its last move, for the gateway to pay for one.

    Args:
        earned: The wei that the account has earned through this gateway in all.
        nonce: The number of moves that the account has made.
        attempts: The gateway's earlier attempts for the account.
        least: The fewest wei that are worth a transaction.
    """
    moved = max((each.earned for each in attempts if each.nonce < nonce), default=0)
    if earned - moved < least:
        raise RelayRefusedError(
            "this gateway moves tokens only after new pay that was earned through it",
            remedy="use the gateway that has paid you, or import the key's backup into a wallet that has ether",
        )
    if sum(earned - each.earned < least for each in attempts) >= MAX_ATTEMPTS:
        raise RelayRefusedError(
            "moving this pay has failed too often", remedy="import the key's backup into a wallet that has ether"
        )


class PayMover:
    """Moves visitors' tokens at a public gateway's expense. The methods block, and may be called from any thread.

    A move takes two calls: `quote` returns the messages to sign, and `move` takes the signatures.

    Args:
        relayer: Knows what visitors were paid for data, and keeps the budget.
        store: Where the attempts are recorded.
        least: The fewest wei that are worth a transaction.
        paid_for_computing: Returns the wei that the gateway has paid the browser with an address.
    """

    def __init__(
        self, relayer: BudgetedRelayer, store: SecretStore, least: int, paid_for_computing: Callable[[str], int]
    ) -> None:
        self._relayer = relayer
        self._client = relayer.client
        self._store = store
        self._least = least
        self._paid_for_computing = paid_for_computing
        self._lock = threading.Lock()
        self._creating = threading.Lock()
        self._moving: set[str] = set()
        self._attempts = defaultdict[str, list[MoveAttempt]](list)  # by account
        stored: dict[str, dict[str, Any]] = store.pending()
        for key, record in stored.items():
            attempt = MoveAttempt(**record)
            self._attempts[attempt.account].append(attempt)
            relayer.charge_gas(key, attempt.subnet, attempt.gas, attempt.created_at)
        for attempts in self._attempts.values():
            attempts.sort(key=lambda each: each.created_at)

    def quote(self, owner: str, recipient: str, subnet: str) -> dict[str, dict[str, Any]]:
        """Return the EIP-712 messages "move" and "permit", with which `owner` sends all its tokens to `recipient`.

        Raises:
            RelayRefusedError: The gateway would not pay for that move.
        """
        attempt = self._plan(owner, subnet)
        move = TokenMove(owner, recipient, self._client.token.balance_of(owner), self._relayer.now + VALID_SECONDS)
        self._check(move)
        self._relayer.require_gas(subnet, attempt.gas)
        forwarding = self._forwarding()
        return {"move": forwarding.move_message(move, attempt.nonce), "permit": forwarding.permit_message(move)}

    def move(self, move: TokenMove, signature: bytes, permit: bytes, subnet: str) -> None:
        """Send a move with its owner's signatures of the messages from `quote`, and wait until it is mined.

        Raises:
            RelayRefusedError: A signature is wrong or was used, or the gateway does not pay for this move.
            RevertedError: The token has refused.
        """
        # First, or a stranger's requests in the owner's name could take the owner's turn.
        nonce = self._plan(move.owner, subnet).nonce
        self._verify(move, nonce, signature, permit)
        with self._turn_of(move.owner):
            attempt = self._plan(move.owner, subnet)  # again, since another move may have ended meanwhile
            self._check(move)
            forwarding = self._forwarding()
            with self._recorded(replace(attempt, recipient=move.recipient, amount=move.amount)) as key:
                with self._creating:
                    forwarding.create()
                self._client.send(forwarding.call(move, signature, permit), key=f"move-{key}", is_capped=True)

    def moves_of(self, owner: str) -> list[MoveAttempt]:
        """Return the moves that this gateway has sent for an account and that the chain has recorded, in order."""
        latest = {each.nonce: each for each in self._attempts.get(owner, ()) if each.recipient}
        count = self._forwarding().nonce(owner) if latest else 0
        return [latest[nonce] for nonce in sorted(latest) if nonce < count]

    @cached_property
    def _found(self) -> Forwarding | None:
        return find_forwarding(self._client)

    def _forwarding(self) -> Forwarding:
        if self._found is None:
            raise RelayRefusedError(
                "this network's token cannot be moved without ether",
                remedy="import the key's backup into a wallet that has ether",
            )
        return self._found

    def _plan(self, owner: str, subnet: str) -> MoveAttempt:
        """Return the record of a further attempt, or raise RelayRefusedError if there is no reason to pay for one."""
        earned = self._relayer.paid_for_data(owner) + self._paid_for_computing(owner)
        require_new_pay(earned, 0, (), self._least)  # a stranger's request ends here, before the chain is asked
        nonce = self._forwarding().nonce(owner)
        require_new_pay(earned, nonce, self._attempts[owner], self._least)
        gas = state_prices.recent(self._client.rpc).scale(MOVE_GAS) * market_fees(self._client.rpc).limit
        return MoveAttempt(owner, earned, nonce, subnet, gas, self._relayer.now)

    def _check(self, move: TokenMove) -> None:
        if loses_funds_at(self._client.deployment, move.recipient):
            raise RelayRefusedError("tokens at that address would be lost", remedy="enter the address of a wallet")
        if move.recipient == move.owner:
            raise RelayRefusedError("the pay is already at that address", remedy="enter the address of a wallet")
        if not self._least <= move.amount <= self._client.token.balance_of(move.owner):
            raise RelayRefusedError("the key has too few tokens to move")

    def _verify(self, move: TokenMove, nonce: int, signature: bytes, permit: bytes) -> None:
        forwarding = self._forwarding()
        if recover_typed_data_signer(forwarding.move_message(move, nonce), signature) != move.owner:
            raise RelayRefusedError("the signature is not the owner's, or is out of date", remedy="try again")
        is_permitted = recover_typed_data_signer(forwarding.permit_message(move), permit) == move.owner
        # Anybody may have sent the permit to the token first, which uses it up and leaves its allowance.
        if not is_permitted and self._client.token.allowance(move.owner, forwarding.address) < move.amount:
            raise RelayRefusedError("the signature is not the owner's, or is out of date", remedy="try again")

    @contextlib.contextmanager
    def _turn_of(self, owner: str) -> Iterator[None]:
        """Admit one move of an account at a time. Of two, one would fail at the gateway's expense."""
        with self._lock:
            if owner in self._moving:
                raise RelayRefusedError("your pay is already being moved")
            self._moving.add(owner)
        try:
            yield
        finally:
            self._moving.remove(owner)

    @contextlib.contextmanager
    def _recorded(self, attempt: MoveAttempt) -> Iterator[str]:
        """Charge and store an attempt before the block sends it, and yield its key. Undo that if nothing was signed."""
        key = secrets.token_hex(16)
        self._relayer.reserve_gas(key, attempt.subnet, attempt.gas)
        self._store.put(key, asdict(attempt))
        self._attempts[attempt.account].append(attempt)
        try:
            yield key
        except (RevertedError, TransactionRejectedError) as error:
            self._store.delete(key)
            self._attempts[attempt.account].remove(attempt)
            if isinstance(error, RevertedError) and error.transaction:
                failed = replace(attempt, recipient="", amount=0)
                self._attempts[attempt.account].append(failed)
                self._store.put(key, asdict(failed))
            else:
                self._relayer.release_gas(key)
            raise
