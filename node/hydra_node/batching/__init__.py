"""Splits each training step's samples among unequal machines, so that they finish together and equal ones earn equally.

The swarm's leader calls `planner.BatchPlanner.plan` before every step; start there. The planner checks the workers'
`telemetry` and passes it to a `policy`. The `estimator` turns it into each worker's costs, and `water_filling` finds
the batch sizes for those costs. The `learned` policy corrects the costs with a small network that was trained by
reinforcement learning. If samples differ in cost, `packing` decides who gets which, and `locality`
moves them to the workers that have cached a part of the work.

The last axis of every array indexes workers (see `arrays`). Leading axes, if any, index independent swarms, which lets
the policy be trained on many at once. The package imports only `errors`.
"""
