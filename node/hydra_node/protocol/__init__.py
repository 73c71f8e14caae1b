"""What participants and validators must agree on: the formats and rules of jobs, campaigns and their results.

Start with `jobs` for training and `campaigns` for data. `settlements.py` reads the result of a round, and `claims.py`
turns it into tokens. This package may import `compute`, `chain` and the other layers below it, but no role.
"""
