"""The process in which a host exports the model of one of its owner's jobs. Its argument is the job's number.

Building a model loads torch, whose memory the host's own process would never get back.
"""

import sys

from hydra_node.client.client import Client
from hydra_node.errors import HydraError
from hydra_node.system import logs, priority


def main() -> None:
    """Keep the model of the job that the first argument names, at a low priority."""
    logs.configure("warning", sys.stderr)
    priority.lower()
    from hydra_node.jobs.model_keeping import keep_model

    try:
        keep_model(Client().session, int(sys.argv[1]))
    except HydraError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
