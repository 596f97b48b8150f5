"""A short computation with a known result, which shows whether a device works."""

import torch

SIZE = 64  # all products and sums stay exact in TF32 and float32


def check(device: torch.device) -> str:
    """Compute on `device`, and return what is wrong with it, or an empty string if it works.

    The check draws no random numbers. It never returns if the device hangs, so the caller needs a deadline.
    """
    try:
        with torch.no_grad(), torch.autocast(device.type, enabled=False):
            numbers = torch.arange(SIZE * SIZE, dtype=torch.int32, device="cpu").reshape(SIZE, SIZE) % 7
            there = numbers.to(device).float()
            result = (there @ there + there).cpu()
            is_right = torch.equal(result, (numbers @ numbers + numbers).float())
    except Exception as error:  # noqa: BLE001 - each backend has its own types of errors
        return first_line(error)
    return "" if is_right else "a matrix product gave a wrong result"


def first_line(error: BaseException) -> str:
    """Return the first line of an error's message, without the general advice that PyTorch appends."""
    return str(error).strip().partition("\n")[0] or type(error).__name__
