"""Checks that a traced graph trains the model that its author wrote. Start with `comparison`.

They use ordinary floating-point arithmetic and tolerances, so they protect a model's author and decide no audit.
"""
