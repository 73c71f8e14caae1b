"""The Ethereum client: wallets, transactions, contracts and events. Imports nothing, to keep startup fast."""
