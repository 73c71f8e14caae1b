"""Translate between the bytes that the EVM uses and Python values. Nothing here sends a request.

Start at `codec`, which encodes calls and converts decoded values. `artifacts` loads the compiled contracts with their
ABIs, and `reverts` turns the data of a failed call into an error that people can read.
"""
