"""Messages that arrive before the height or attempt that they belong to."""

from collections import Counter
from collections.abc import Collection

from hydra_node.allreduce.core import messages as msg

MAX_MESSAGES = 32
MAX_VECTORS = 2
"""The most vectors buffered per sender. Further ones are dropped, and retransmitted when they are due."""


class EarlyMessages:
    """A buffer in which each member has its own quota, and all other peers share one."""

    def __init__(self) -> None:
        self._messages: list[tuple[str, msg.Fenced]] = []
        self._counts: Counter[tuple[str, bool]] = Counter()

    def add(self, sender: str, message: msg.Fenced, members: Collection[str]) -> None:
        """Keep a message, unless its sender has used up its quota."""
        is_vector = isinstance(message, msg.VectorMessage)
        # A flood must not displace the messages of others. Identities cost nothing, so strangers share one quota.
        account = (sender if sender in members else "", is_vector)
        if self._counts[account] < (MAX_VECTORS if is_vector else MAX_MESSAGES):
            self._counts[account] += 1
            self._messages.append((sender, message))

    def drain(self) -> list[tuple[str, msg.Fenced]]:
        """Remove and return all messages with their senders, in order of arrival."""
        messages = self._messages
        self._messages = []
        self._counts.clear()
        return messages

    def forget(self, peer: str) -> None:
        """Discard the messages of `peer`."""
        self._messages = [each for each in self._messages if each[0] != peer]
