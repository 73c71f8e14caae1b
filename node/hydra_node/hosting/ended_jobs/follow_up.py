"""The process in which a host opens the job that follows a stopped one. Its argument is the stopped job's number.

Planning a job loads torch, whose memory the host's own process would never get back.
"""

import sys

from hydra_node.client.client import Client
from hydra_node.errors import HydraError
from hydra_node.system import extras, logs


def main() -> None:
    """Open the follow-up of the job that the first argument names."""
    logs.configure("warning", sys.stderr)
    try:
        with extras.explain_missing_imports():
            from hydra_node.jobs.follow_up import open_follow_up

            open_follow_up(Client().session, int(sys.argv[1]))
    except HydraError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
