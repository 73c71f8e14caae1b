"""The audit of training jobs (docs/explanation/audit.md).

Start with `CommitteeMember.audit_next_step` in `member.py`. `follower.py` checks a step. `backlog.py` draws what
to replay of it and queues those replays, and `replayer.py` runs them. `certifier.py` decides how to move the
head, by the times in `timing.py`, and `moves.py` collects the signatures for that. `judge.py` votes in rounds, on the
pay and the penalties that `settlement.py` computes.

This package may import `committee` and `hydra_node`.
"""
