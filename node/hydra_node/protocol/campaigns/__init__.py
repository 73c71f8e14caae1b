"""What sponsors, contributors and validators agree on about a data campaign: its policy, limits and scores.

It may import `chain`, `ipfs`, `p2p` and `datasets`, but nothing about training. Start at `policy.py`.
"""
