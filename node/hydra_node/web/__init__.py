"""The node's two web pages: the private `dashboard`, and the public `gateway` through which browsers take part.

They may import the roles and everything below them, but not each other. Start at `server.py`, which serves both.
"""
