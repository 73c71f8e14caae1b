"""The version of this installation of Hydra, and whether it works with that of a peer, a network or a link.

Releases work together if they are of the same *series*: their first two numbers agree, as those of 0.5.0 and 0.5.3 do.
"""

import re
from functools import cache
from importlib.metadata import version

from hydra_node.errors import HydraError

_SERIES = re.compile(r"([0-9]{1,4})\.([0-9]{1,4})(?![0-9])", re.ASCII)


class OtherReleaseError(HydraError):
    """A peer, a network or a link belongs to a release that this one cannot work with."""


@cache
def current() -> str:
    """Return this program's version, such as "0.5.0"."""
    return version("hydra-node")


def series_of(release: str) -> tuple[int, int] | None:
    """Return the first two numbers of an untrusted version, such as (0, 5) for "0.5.3", or None if it is malformed."""
    found = _SERIES.match(release)
    return (int(found[1]), int(found[2])) if found else None


def is_compatible(release: str) -> bool:
    """Return whether this program works with the untrusted version `release`."""
    return series_of(release) == series_of(current())


def is_older(release: str) -> bool:
    """Return whether the version `release` has a lower major and minor number than this installation of Hydra."""
    theirs, ours = series_of(release), series_of(current())
    return theirs is not None and ours is not None and theirs < ours


def mismatch_error(subject: str, release: str, *, owner: str = "its operator") -> OtherReleaseError:
    """Return the error for something that needs another release of Hydra. It names both, and says who must upgrade.

    Args:
        subject: What is of another release, such as "this network" or "peer 12D3KooW...".
        release: Its untrusted version, or "" if it names none, which only earlier releases fail to do.
        owner: Who can upgrade it, such as "the host".
    """
    series = series_of(release)
    theirs = f"Hydra {series[0]}.{series[1]}" if series else "an earlier release of Hydra"
    what = f"{subject} needs {theirs}, but this is Hydra {current()}"
    if series is None or is_older(release):
        return OtherReleaseError(what, remedy=f"{owner} must upgrade, or you must install that release")
    if is_compatible(release):
        what = f"{subject} is of another build of {theirs} than this one, {current()}"
        return OtherReleaseError(what, remedy=f"you and {owner} must install the same one")
    return OtherReleaseError(what, remedy=f"upgrade this computer to {theirs}")
