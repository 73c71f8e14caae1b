"""What a gateway owes its browsers, and what it keeps if one of them lies (decision 0135).

Start at `bonds`, which has the rules. The `ledger` stores their outcome, and `payouts` follows each job to its end.
"""
