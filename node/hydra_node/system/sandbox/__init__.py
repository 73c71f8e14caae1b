"""Child processes in which the inputs of strangers are parsed and run (decisions 0113 and 0131).

Start reading at `process`, the parent's side. This package may import only `system` and `errors`.
"""
