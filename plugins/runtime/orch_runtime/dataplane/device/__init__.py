"""Gradient exchange through `torch.distributed` process groups, such as NCCL's."""
