# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds what could make one of ComfyUI's models give another result than a worker's, although both GPUs are right."""

from __future__ import annotations

import dataclasses
import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import comfy.samplers
import torch

from ..comfy_internals.host import file_stamps, speed
from ..prompts.plan import NodeClass
from ..scheduler.queued import Inputs, Outputs
from ..split_model.sampling import known_code
from ..workers.planning import files
from .rounding import Arithmetic

MIN_UNQUANTISED_BYTES = 1.5  # for each weight, on average
CHANGED_FILE = "a change of the file since ComfyUI loaded it"


class OwnModel(NamedTuple):
    """ComfyUI's diffusion model during a reference's first forward."""

    find_model: Callable[[], Any]  # A weak reference to its BaseModel.
    other_cause: str  # It names something other than the GPU that could explain a difference, or is empty.
    has_rounded_guidance: bool
    arithmetic: Arithmetic
    blocks: int


@dataclasses.dataclass
class _History:
    """The origin of one loaded model's weights."""

    stamps: dict[str, tuple[int, ...]]  # Of its files, when it was loaded.
    unknown_node: str = ""  # The class of the first node that may have changed them in place.


class Histories:
    """Follows the models through all nodes, because ComfyUI's cache keeps a changed model for later prompts.

    Only ComfyUI's execution thread changes it.
    """

    def __init__(self) -> None:
        self.pack_node = ""  # The first class of another pack that has run. It may have changed an encoder or a VAE.
        self._histories: weakref.WeakKeyDictionary[Any, _History] = weakref.WeakKeyDictionary()

    def note_use(self, name: str, kind: NodeClass, inputs: Inputs) -> None:
        """The LoRA loaders of other packs count as known, because a digest compares their patches."""
        if not kind.is_builtin:
            self.pack_node = self.pack_node or name
        if "lora" not in name.lower() and not kind.is_pure:
            for model in list_models(inputs.values()):
                history = self._histories.setdefault(model, _History({}))
                history.unknown_node = history.unknown_node or name

    def note_outputs(self, inputs: Inputs, outputs: Outputs) -> None:
        """Records the state of a new model's files. ComfyUI keeps the old weights if a file is replaced."""
        for model in list_models(outputs):
            if model not in self._histories:
                given = {name: listed[0] for name, listed in inputs.items() if isinstance(listed, list) and listed}
                self._histories[model] = _History(files.stamp({"inputs": given}))

    def describe(self, patcher: Any, conditions: list[Any], options: Mapping[str, Any]) -> OwnModel:
        model = patcher.model
        history = self._histories.get(model, _History({}))
        if history.unknown_node:
            cause = f"the node {history.unknown_node}"
        else:
            cause = "" if history.stamps and not file_stamps.find_changed(history.stamps) else CHANGED_FILE
        is_rounded, arithmetic = has_rounded_guidance(model, conditions), describe_arithmetic(patcher, options)
        return OwnModel(weakref.ref(model), cause, is_rounded, arithmetic, count_blocks(model))


def list_models(sockets: Iterable[Any]) -> list[Any]:
    """Returns the BaseModel of each MODEL. It reads no attribute, because another pack's object may compute one."""
    members = (getattr(value, "__dict__", {}) for socket in sockets if isinstance(socket, list) for value in socket)
    return [found["model"] for found in members if "patches_uuid" in found and "model" in found]


def has_rounded_guidance(model: Any, conds: list[Any]) -> bool:
    """Searches a forward's conditions for a guidance value that a BaseModel embeds differently from a worker in bf16.

    Models embed 1000 times that value in sinusoids. 3.5 gives 3504 in bf16 and 3500 otherwise, which is another input.
    """
    dtype = model.manual_cast_dtype or model.get_dtype()
    for condition in (condition for listed in conds for condition in listed or []):
        value = getattr(condition["model_conds"].get("guidance"), "cond", None)
        if isinstance(value, torch.Tensor) and (1000 * value.to(dtype)).tolist() != (1000 * value.bfloat16()).tolist():
            return True
    return False


def describe_arithmetic(patcher: Any, options: Mapping[str, Any]) -> Arithmetic:
    """ComfyUI rounds a quantised weight again after a LoRA, and may round the activations that it multiplies."""
    model = patcher.model
    kernels = speed.choices(options.get("transformer_options") or {}, compiled=False)
    weight_count = sum(weight.numel() for weight in model.diffusion_model.parameters())
    return Arithmetic(
        is_bf16=(model.manual_cast_dtype or model.get_dtype()) == torch.bfloat16 or "fp16 accumulation" in kernels,
        quantises_attention=not set(kernels).isdisjoint(speed.QUANTISED_ATTENTION),
        rounds_to_8_bits=patcher.model_size() < MIN_UNQUANTISED_BYTES * weight_count,
    )


def count_blocks(model: Any) -> int:
    """Returns the total length of the lists of blocks in a BaseModel."""
    lists = (child for child in model.diffusion_model.children() if isinstance(child, torch.nn.ModuleList))
    return max(1, sum(map(len, lists)))


def find_replaced_code(model: Any) -> str:
    """Searches the code of a BaseModel for that of other packs. That is too slow for ComfyUI's execution thread."""
    around = known_code.find_in_calls(
        [comfy.samplers.calc_cond_batch, model.extra_conds], known_code.list_step_objects(model, [])
    )
    return around or known_code.find_in_modules(model.diffusion_model)
