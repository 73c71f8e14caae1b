"""The cases of `benchmarks.breadth`. Each prepares its `inputs` in a `workspace`, and returns the commands to time."""

from benchmarks.breadth_cases import hosted, models, reading, showing

CASES = (*showing.CASES, *reading.CASES, *models.CASES, *hosted.CASES)
