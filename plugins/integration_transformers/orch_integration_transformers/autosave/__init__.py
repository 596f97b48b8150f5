"""The Trainer under `orch torchrun --autosave`, which trains as without orch, but is saved and resumed by it."""
