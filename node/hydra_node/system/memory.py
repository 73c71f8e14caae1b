"""How much of a machine's advertised memory a job can count on.

Sponsors plan their jobs with the same fractions that validators enforce.
"""

USABLE_SHARE = 0.85
"""The fraction of its advertised size, such as 8 GB, that a machine's memory or disk must really offer.

Firmware, graphics and the kernel keep the rest.
"""
MEMORY_SHARE = 2 / 3
"""The fraction of a machine's memory, as the operating system reports it, that the computations of jobs may use."""
CARD_SHARE = 0.925
"""The fraction of a graphics card's advertised memory that a job may use.

A card with "8 GB" has 8.6 billion bytes, so this leaves 1.2 GB for its driver and the desktop.
"""
