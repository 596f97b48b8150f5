"""Complete messages of CUDA errors, as different versions of PyTorch raise them, each with the name of its type."""

_ASYNC = (
    "CUDA kernel errors might be asynchronously reported at some other API call, so the stacktrace below might be "
    "incorrect.\nFor debugging consider passing CUDA_LAUNCH_BLOCKING=1"
)
_DSA = "Compile with `TORCH_USE_CUDA_DSA` to enable device-side assertions.\n"
_SEARCH = (
    "Search for `{}' in https://docs.nvidia.com/cuda/cuda-runtime-api/group__CUDART__TYPES.html for more information."
)
_LOG = "For more detailed error information, run with CUDA_LOG_FILE=stderr"
_OF_KERNELS = ("cudaErrorLaunchFailure", "cudaErrorIllegalAddress", "cudaErrorAssert")

VERSIONS = ("2.4", "2.12", "2.13")
ECC = ("uncorrectable ECC error encountered", "cudaErrorECCUncorrectable")


def message(version, text, name):
    """Return the message and the type's name for the CUDA error `name`, whose description is `text`."""
    advice = {
        "2.4": [_ASYNC, _DSA],
        "2.12": [_SEARCH.format(name), _ASYNC, _DSA],
        "2.13": [_SEARCH.format(name), _ASYNC if name in _OF_KERNELS else _LOG, ""],
    }[version]
    return "\n".join([f"CUDA error: {text}", *advice]), "RuntimeError" if version == "2.4" else "AcceleratorError"
