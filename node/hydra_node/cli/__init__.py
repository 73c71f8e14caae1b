"""The `hydra-node` program, which parses options, calls `Client` and prints its events. It may import any package.

Start at `main`, which finds the commands. Each is a function in `commands`. The package `console` turns those functions
into Typer commands and prints their output, also for `hydra-validator`.
"""
