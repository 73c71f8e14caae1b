"""What this machine can contribute, and why not.

`diagnostics` has the checks of `hydra-node doctor`. `graphics_cards` tests and describes the GPUs, and `card_load`
measures who else uses one.
"""
