"""How much of a machine's nominal memory a job can count on. Sponsors plan with the shares that validators enforce."""

USABLE_SHARE = 0.85
"""The fraction of a nominal size that a machine must report. Firmware, graphics and the kernel keep part of "8 GB"."""
MEMORY_SHARE = 2 / 3
"""The fraction of a machine's reported memory that computations may use."""
