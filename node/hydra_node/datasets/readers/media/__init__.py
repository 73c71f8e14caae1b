"""The photos and recordings that a table's cells name or hold.

`files` finds and loads what the cells name, and `recordings` decodes sound, which may be a part of a file.
"""
