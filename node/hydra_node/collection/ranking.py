"""`Ranking`, a sorted list that follows changes at a cost which does not grow with its length."""

from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Sequence
from typing import Any

_MANY_CHANGES = 256  # from which sorting anew is faster than inserting


class Ranking[Owner, Key: tuple[Any, ...]]:
    """The distinct keys of many owners, in ascending order. It computes nothing until it is read.

    Args:
        keys_of: Returns the keys that an owner has now.
    """

    def __init__(self, keys_of: Callable[[Owner], Iterable[Key]]) -> None:
        self._keys_of = keys_of
        self._keys: dict[Owner, list[Key]] = {}
        self._sorted: list[Key] = []
        self._changed: set[Owner] = set()

    def touch(self, owners: Iterable[Owner]) -> None:
        """Note that the keys of some owners may have changed."""
        self._changed.update(owners)

    def keys(self) -> Sequence[Key]:
        """Return all keys. The result is valid until the next call."""
        changes = {owner: list(self._keys_of(owner)) for owner in self._changed}
        if len(changes) > _MANY_CHANGES or sum(map(len, changes.values())) > _MANY_CHANGES:
            self._keys |= changes
            self._sorted = sorted(key for keys in self._keys.values() for key in keys)
        else:
            for owner, keys in changes.items():
                for key in self._keys.get(owner, ()):
                    del self._sorted[bisect_left(self._sorted, key)]
                for key in keys:
                    insort(self._sorted, key)
                self._keys[owner] = keys
        self._changed.clear()
        return self._sorted
