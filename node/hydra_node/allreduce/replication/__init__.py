"""The parts of a `Member`: its replica of the log, and how it joins, catches up and exchanges heartbeats."""
