"""What Hydra needs of the operating system, with fallbacks for each platform. May import only `errors`.

The modules are independent. Read `processes` before you start a process, and `sandbox` before you parse untrusted data.
"""
