"""The training state: the script's objects that survive failures, and how they are captured, copied and restored."""
