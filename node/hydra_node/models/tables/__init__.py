"""The neural network that `--model mlp` builds for a table, to predict a class or a number from a row.

Start at `network`, which defines the MLP and its loss. The first layer of the MLP is a fixed `encoding` of the columns.
To choose that encoding, `trees` fits gradient-boosted trees, which show the columns and thresholds that matter. The
trees are not part of the trained network.
"""
