"""Which browsers may compute for a gateway, what the gateway owes them, and how it finds one that lies (decision 0135).

Start at `ledger`, which keeps the books. `payouts` follows each job to its end, and then sends the wages.
"""
