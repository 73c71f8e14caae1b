"""What Hydra needs of the operating system, with fallbacks for each platform, and a few general building blocks.

- Processes: `processes` starts them safely, `supervisor` manages those that run in the background, and `sandbox`
  confines those that handle untrusted data. `windows` stands in for sessions and signals there. `autostart` runs a
  command at login, and `threads` has a thread pool.
- Resources: `memory`, `allocator`, `priority` and `power`.
- Files and text: `filesystem`, `file_names` and `terminal` hide the differences between Linux, Windows and macOS, and
  `logs` configures logging.
- Declarations: `options` declares a user's options, and `schema` validates documents from other parties.
- The installation: `extras` explains missing optional dependencies, `release` compares versions, and
  `hub_timeouts` keeps a setting of the Hugging Face Hub from breaking its client.
- `routes` reaches a hosted network's host through a proxy or in the local network.

The package may import only `errors`. The modules are mostly independent, so start with the one that you need.
"""
