"""The process in which a host keeps a job's model, or opens its follow-up. Its arguments are the task and the job.

Both load torch, whose memory the host's own process would never get back.
"""

import sys

from hydra_node.client.client import Client
from hydra_node.errors import HydraError
from hydra_node.hosting.ended_jobs import KEEP_MODEL
from hydra_node.system import extras, logs, priority


def main(task: str, number: int) -> None:
    """Carry out a task for the job `number`. Nobody waits for a kept model, so that has a low priority."""
    logs.configure("warning", sys.stderr)
    if task == KEEP_MODEL:
        priority.lower()
    try:
        with extras.explain_missing_imports():
            if task == KEEP_MODEL:
                from hydra_node.jobs.model_keeping import keep_model as work
            else:
                from hydra_node.jobs.follow_up import open_follow_up as work
            work(Client().session, number)
    except HydraError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
