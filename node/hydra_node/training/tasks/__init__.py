"""Training tasks: how to build a model, collate its inputs, compute its loss and export it."""
