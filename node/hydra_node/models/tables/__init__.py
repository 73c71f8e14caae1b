"""The model that `--model mlp` builds for a table.

Start at `network`. Its first layer is a fixed `encoding` of the columns, which is fitted with the help of `trees`.
"""
