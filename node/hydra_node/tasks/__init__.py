"""Background work, and how a failed task is retried. Start at `runner`; the rule is in `retries`.

No queue is saved. A task is due for as long as the chain or a file says that its work is undone, and is safe to repeat,
so a crash loses none. `processes` runs a task or a service as a child process, and `workers` does that for a task that
is saved in a folder.
"""
