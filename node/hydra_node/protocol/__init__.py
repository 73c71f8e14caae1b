"""What participants and validators must agree on: the formats and rules of jobs, campaigns and their results.

Start at `jobs` for training and `campaigns` for data; `terms` has what they share. `settlements` reads the result of a
round, and `claims` turns it into tokens. This package may import `compute`, `chain` and the layers below, but no role.
"""
