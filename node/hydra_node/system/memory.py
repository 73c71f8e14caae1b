"""How much of a machine's advertised memory a job can count on.

Sponsors plan their jobs with the same fractions that validators enforce.
"""

USABLE_SHARE = 0.85
"""The fraction of its advertised size, such as 8 GB, that a machine's memory or disk must really offer.

Firmware, graphics and the kernel keep the rest.
"""
MEMORY_SHARE = 2 / 3
"""The fraction of a machine's memory, as the operating system reports it, that the computations of jobs may use."""
