"""Send transactions so that none is lost or executed twice, even if the process crashes or the endpoint fails.

Start at `Sender.submit` in `sender`. It records each signed transaction in the `outbox` before it broadcasts it, and
`tracker` reads the outcome from blocks. `fees` prices the gas, `state_prices` scales the limits that cannot be
estimated, and `transactions` has the types of a call, its receipt and its errors. This package may import `rpc`, `abi`,
`events` and `wallet`.
"""
