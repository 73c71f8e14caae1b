"""The rules of a training job, shared by trainers, validators and anyone who verifies it.

Start with `replay.py`, which decides whether a step is true. `segments.py` defines the signed steps that it reads,
`head.py` says which of them count, and `accusations.py` brings a false one before the committee. Steps travel through
`journal.py`. This package may import the layers below `protocol`.
"""
