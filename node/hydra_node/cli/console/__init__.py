"""What the commands of `hydra-node` and `hydra-validator` share: parsing options, printing, and the exit status.

Start at `typer_adapter`, which makes a Typer command of a function. It uses `flags` to turn the fields of an `Options`
class into flags, `job_file` to read those fields from TOML, and `help` to keep `--help` short. `options` has the
arguments that several commands take. `output` prints text or JSON, `hosted_fields` hides the contracts' details from
the members of a hosted network, and `entry` runs a program and reports its errors.
"""
