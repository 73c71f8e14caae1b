"""Child processes in which the inputs of strangers are parsed and run (decision 0113).

Start reading at `process`, the parent's side. This package may import only `system` and `errors`.
"""
