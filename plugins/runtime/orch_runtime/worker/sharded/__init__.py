"""Workers with several processes, between which PyTorch shards the model (`--procs-per-worker`)."""
