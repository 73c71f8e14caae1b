"""What Hydra needs of the operating system, with fallbacks for each platform. May import only `errors`.

Read `processes` before you start a process, `supervisor` if it runs in the background, and `sandbox` before you parse
untrusted data. `filesystem`, `file_names` and `terminal` hide the differences between Linux, Windows and macOS.
"""
