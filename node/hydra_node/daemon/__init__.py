"""The background process of a wallet's node. It performs the wallet's duties, and trains if it is enrolled to.

Start with `background`, which starts and stops the process, and `__main__`, which is the process. `duties` reveals
data, claims rewards and fetches results. `onboarding` stakes, and saves the `enrollment` that allows training.
`leaving` undoes all that.

Every trainer, also one in the foreground, has a `governor`. It applies the owner's limits and `pause`, and publishes
the trainer's `activity`. These are files, so each side works whether or not the other is running.
"""

from pathlib import Path

LOG_FILE = "daemon.log"  # in the node's data directory


def volunteer_folder(home: Path) -> Path:
    """Return the directory of the pause, the trainers' reports, the enrollment and the enrolled daemon's record."""
    return home / "volunteer"
