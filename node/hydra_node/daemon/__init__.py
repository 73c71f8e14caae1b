"""The background process of a wallet's node, which does what the wallet's jobs need and can train in spare time.

Start with `background`, which starts and stops the process, and `__main__`, which is the process. Its `duties`, which
`duty_list` finds, are to reveal submitted data, claim rewards and fetch results. `onboarding` makes a computer a
volunteer: it stakes, and saves the `enrollment` that allows training. `saved_password` lets the process start at login,
and `offboarding` undoes all that.

`training` starts a trainer, also one in the foreground. Its `governor` applies the owner's limits, a `pause`, the
`owner_load` and the `card_watch`, and publishes the trainer's `activity`, from which earnings are estimated. The pause
and the activity are files, so the trainer and the commands work whether or not the other is running.
"""

from pathlib import Path

LOG_FILE = "daemon.log"  # in the node's data directory


def volunteer_folder(home: Path) -> Path:
    """Return the directory in Hydra's `home` that holds the state of background training, such as a pause."""
    return home / "volunteer"
