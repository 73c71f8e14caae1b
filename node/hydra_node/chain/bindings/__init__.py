"""The contracts' Solidity events and structs as immutable Python classes.

`python -m scripts.generate_bindings` writes the modules `events` and `structs`, and also the contracts' functions in
`chain.contracts.generated`. `base` has the fields that all events share. The Solidity sources in `contracts/` document
each class and field.
"""
