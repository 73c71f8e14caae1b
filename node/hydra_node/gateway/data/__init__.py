"""Data from browsers, which the gateway submits to campaigns at its own expense.

Start at `relayer`, which takes a submission from its commitment to its pay. `routes` receives the uploads, and `budget`
limits what visitors can make the gateway spend.
"""
