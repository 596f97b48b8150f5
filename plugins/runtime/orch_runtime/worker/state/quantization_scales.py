"""The scales of weights that bitsandbytes has quantized, as a part of the training state.

They are neither parameters nor buffers, but a quantized weight means nothing without them. A worker that received only
the weights would decode them with the scales of whatever model its script has built.
"""

import sys
from collections.abc import Iterable, Mapping
from typing import Any

from torch import Tensor, nn

from orch_runtime.checkpoints.manifests import SCALES


class QuantizationScales:
    """An adapter that saves and restores the scales of 4-bit and 8-bit layers through `state_dict` methods.

    `layers` maps the name of each quantized weight to its layer. A key in the adapter's state consists of the weight's
    name, a space, and a key from the layer's own `state_dict()`.
    """

    name = SCALES
    changes_in_passes = False

    def __init__(self, layers: Mapping[str, Any]) -> None:
        self.layers = layers

    @classmethod
    def of(cls, modules: Iterable[nn.Module], name_of: Mapping[int, str]) -> QuantizationScales:
        """Return the scales of the layers among `modules` that bitsandbytes has quantized.

        Also adjust those layers so that a forward pass does not reorder their weights or cast their biases. Such a
        change would happen only on the workers that run the pass.
        """
        library = sys.modules.get("bitsandbytes.nn")
        kinds: Any = () if library is None else (library.Linear4bit, library.Linear8bitLt)
        layers: list[Any] = [module for module in modules if isinstance(module, kinds) and _entries(module)]
        for layer in layers:
            # With this flag, an evaluation on a CPU reorders the weight and rounds its scales, on that worker only.
            if getattr(layer, "support_avx512bf16_for_cpu", False):
                layer.support_avx512bf16_for_cpu = False
            if layer.bias is not None and getattr(layer, "compute_type_is_set", False) and layer.compute_dtype:
                layer.bias.data = layer.bias.data.to(layer.compute_dtype)  # as its first forward pass would
        return cls({name_of[id(layer.weight)]: layer for layer in layers})

    def cast_biases(self, received: Iterable[tuple[Tensor, Tensor]]) -> None:
        """Cast the bias of each quantized layer to the dtype that it has in a received training state.

        `received` has pairs of a parameter and its received value. The dtypes can differ, because a layer without a
        fixed compute dtype casts its bias to the dtype of its input. On a new worker, the layer has not run yet.
        """
        biases = {id(layer.bias) for layer in self.layers.values()}
        for parameter, value in received:
            if parameter.dtype != value.dtype and id(parameter) in biases:
                parameter.data = parameter.data.to(value.dtype)

    def layout(self, weights: Mapping[str, str]) -> dict[str, str]:
        """Map the key of each quantization scale in a model's `state_dict()` to its key in this object's state.

        `weights` maps the model's `state_dict()` keys to the names that its weights have in the training state.
        """
        return {
            f"{key.removesuffix('weight')}{entry}": f"{name} {entry}"
            for key, name in weights.items()
            if name in self.layers
            for entry in _entries(self.layers[name])
        }

    def state_dict(self) -> dict[str, Tensor]:
        return {
            f"{name} {key}": tensor for name, layer in self.layers.items() for key, tensor in _entries(layer).items()
        }

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Load the quantization scales in `state` into the layers, copying them to the device one layer at a time.

        Raises ValueError if `state` comes from a model that was quantized differently.
        """
        if mismatched := state.keys() ^ self.state_dict().keys():
            raise ValueError(f"only one of them has {min(mismatched)}: quantize the model as before")
        for name, layer in self.layers.items():
            entries = _entries(layer)
            weight = layer.weight
            if "SCB" in entries:  # 8 bits
                entries["SCB"].copy_(state[f"{name} SCB"])
            else:  # the layer's own `load_state_dict` does not take them
                saved = {key: state[f"{name} {key}"].clone() for key in entries}
                layer.quant_state = weight.quant_state = weight.quant_state.from_dict(saved, weight.device)


def _entries(layer: nn.Module) -> dict[str, Tensor]:
    """Return the entries of a layer's `state_dict()` that are neither parameters nor buffers."""
    found: dict[str, Tensor] = {}
    layer._save_to_state_dict(found, "", keep_vars=True)
    registered = {*layer._parameters, *layer._buffers, "_extra_state"}
    return {key: value for key, value in found.items() if key not in registered}
