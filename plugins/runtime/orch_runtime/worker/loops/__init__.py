"""The loops of a training script: epochs, batches, passes and evaluations."""
