"""Tell whether a Hydra home hosts the network that it uses, and whether that host is running."""

from pathlib import Path

from hydra_node.system import supervisor

HOST_FOLDER = "host"
"""The folder of a Hydra home that holds the network which it hosts."""
KEY_FILE, PROCESS_FILE = "host.key", "run/process.json"


def is_hosted_in(home: Path, host_key: bytes | None) -> bool:
    """Return whether `home` is that of the host with this public key."""
    key_file = home / HOST_FOLDER / KEY_FILE
    if host_key is None or not key_file.exists():
        return False
    from hydra_node.p2p.identity import Identity  # which most commands do not need

    return Identity.load(key_file).public_key == host_key


def is_down(home: Path, host_key: bytes | None) -> bool:
    """Return whether `home` is that of the host with this public key, and that host is stopped or keeps failing."""
    if not is_hosted_in(home, host_key):
        return False
    record = supervisor.find(home / HOST_FOLDER / PROCESS_FILE, str)
    return record is None or bool(record.details)
