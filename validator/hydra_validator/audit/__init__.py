"""The audit of training jobs (docs/explanation/audit.md).

Start with `member.py`, which tells what a committee member does between rounds. `follower.py` checks each step,
`certifier.py` decides how to move the head, and `moves.py` collects the signatures for that. `judge.py` votes in
rounds, on the result that `settlement.py` computes.
"""
