"""The dashboard, a read-only view of every job and campaign. It holds no key and sends no transaction.

It may import the roles and everything below them. Start at `pages.py`, which builds the JSON that `static/` draws.
"""
