"""Transactions that are neither lost nor doubled. Start reading at `Sender.submit` in `sender`.

It writes the `outbox`, and `tracking` reads the outcomes from blocks. May import `rpc`, `abi`, `events` and `wallet`.
"""
