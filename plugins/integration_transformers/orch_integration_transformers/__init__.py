"""An integration that trains scripts for Hugging Face's Trainer or Accelerate on orch, unchanged."""
