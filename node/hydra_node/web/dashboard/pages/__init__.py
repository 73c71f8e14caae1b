"""JSON data for each page, built from a snapshot. Fields ending in `_wei` are amounts as decimal strings."""
