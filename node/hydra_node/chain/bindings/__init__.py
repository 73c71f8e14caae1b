"""The contracts' `events` and `structs` as dataclasses, which import only `base` and `chain.enums`.

`python -m scripts.generate_bindings` writes both modules, and the contracts' functions in `chain.contracts.generated`.
"""
