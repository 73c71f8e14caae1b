"""The `hydra-node` program. It may import every other package.

Start at `main`, whose table names the function in `commands` behind each command. `console` holds what commands share.
"""
