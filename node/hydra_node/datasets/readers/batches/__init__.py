"""Hold a table's rows by column, so that Arrow and NumPy examine many cells in one call.

Python takes microseconds for each cell, and so minutes for a million rows. Here a column's distinct values are examined
once each, and only the unusual ones one by one.

A `rows.RowBatch` has a `cells.ColumnCells` for each column, whose strings are `texts.TextArray`s. `primitives` writes
numbers and timestamps as such strings.
"""
