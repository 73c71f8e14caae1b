"""Training on a computer whose owner also uses it.

Every trainer has a `governor`, which applies the owner's `limits` and `pause`, and publishes the trainer's `activity`.
`handle.Volunteer` sets up a trainer that needs no attention, and `__main__` is that trainer's process.

They meet in the directory `volunteer` of the client's home, so each works whether or not the others are running.
"""

from pathlib import Path

LOG_FILE = "volunteer.log"


def folder_of(home: Path) -> Path:
    """Return the directory of the pause, the trainers' reports, and the volunteer's enrollment and log."""
    return home / "volunteer"
