"""What a host does about the end of a training job: keep its owner's model, and erase any withdrawn data that it held.

Start at `schedule`. A running job that holds such data is ended first (`stopping`). If it is the owner's, a `worker`
opens the job that follows. `erasing` comes last. All of them read the `job_list`.
"""

KEEP_MODEL, FOLLOW_UP = "keep_model", "follow_up"
