"""The end-to-end demo: participants, runner, report and checks."""
