# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""LoRAs on their way to a cluster: one LoRA loader's patches as one file.

A file is safetensors with the list distorch_lora in its metadata; strengths are
not in it, so that they may change without another upload. Its digest is that of
its bytes.
"""

from __future__ import annotations

import json
import math
import weakref

import torch

from ..errors import ClusterError
from ..lru import LRU
from ..comfy_internals.host.merge_code import ADAPTER_WEIGHTS
from .recording import is_remote
from ..cluster.endpoint.uploads import WeightFile

PREFIX = "diffusion_model."
SUPPORTED = "without recorded graphs, only LoRA, LoHa, LoKr, DoRA and plain differences are supported"
MAX_LORAS = 16  # of a deployment
FUNCTIONS = {"swap_scale_shift"}
KNOWN = {"glora": "GLoRA", "oft": "OFT", "boft": "BOFT"}


class Patch:
    """What one layer gets: tensors by the part that each is."""

    def __init__(self, key, kind, offset, function, alpha, tensors, reshape=None):
        self.reshape = reshape  # the shape to which the weight is padded with zeros
        self.key, self.kind, self.offset, self.function, self.alpha, self.tensors = (
            key,
            kind,
            offset,
            function,
            alpha,
            tensors,
        )

    def entry(self):
        return (self.key, self.kind, self.offset or (), self.function or "", self.alpha, self.reshape)

    def same(self):
        return (*self.entry(), *self.tensors, *(id(t) for t in self.tensors.values()))


class LoRA:
    """The patches of one call of add_patches."""

    def __init__(self, patches: list[Patch], strength: float):
        self.patches, self.strength = patches, strength

    def uploads(self) -> list[LoRA]:
        """The LoRAs that the cluster gets. ComfyUI replaces a weight whatever the strength is,
        so replacements are a LoRA of their own at strength 1.
        """
        scaled = LoRA([p for p in self.patches if p.kind != "set"], self.strength)
        replacements = LoRA([p for p in self.patches if p.kind == "set"], 1.0)
        return [r for r in (scaled, replacements) if r.patches]

    def to_file(self) -> WeightFile:
        entries, tensors = [], {}
        for i, p in enumerate(self.patches):
            names = [f"{i}.{part}" for part in p.tensors]
            tensors.update(zip(names, p.tensors.values()))
            entries.append(
                {
                    "key": p.key,
                    "type": p.kind,
                    "offset": list(p.offset) if p.offset else None,
                    "function": p.function,
                    "alpha": p.alpha,
                    "tensors": names,
                    **({"reshape": list(p.reshape)} if p.reshape else {}),
                }
            )
        text = json.dumps(entries, sort_keys=True, separators=(",", ":"))
        return WeightFile(tensors, {"distorch_lora": text})


class Digests:
    """Digests of LoRAs by their tensors, which a loader hands out again when only a strength changes."""

    LIMIT = 32

    def __init__(self):
        self._known = LRU(self.LIMIT)

    def of(self, lora: LoRA) -> str:
        key = tuple(p.same() for p in lora.patches)
        tensors = [t for p in lora.patches for t in p.tensors.values()]
        if key in self._known:
            value, refs = self._known.use(key)
            if all(r() is t for r, t in zip(refs, tensors)):
                return value
        value = lora.to_file().digest
        self._known[key] = (value, [weakref.ref(t) for t in tensors])
        return value


def read(patches: dict, keys: dict, strength: float) -> LoRA:
    """The LoRA of a call of ModelPatcher.add_patches; keys are ComfyUI's names of the
    weights to the checkpoint's. A patch that a cluster cannot apply is an error that names it.
    """
    found = []
    for at, value in patches.items():
        key, offset, function = split_key(at)
        if key in keys and not (strength == 0 and _has_no_weights(value)):
            found.append(_patch(keys[key], value, offset, function))
            if any(map(is_remote, found[-1].tensors.values())):
                raise Unsupported(keys[key], "it is made of weights on the cluster")
    found.sort(key=lambda p: (p.key, p.offset or (), p.kind))
    return LoRA(found, float(strength))


def split_key(at) -> tuple:
    """Returns the weight's name, the offset and the function in a key of ModelPatcher.add_patches."""
    return (at, None, None) if isinstance(at, str) else (*at, None)[:3]


def find_order_dependence(loras: list[LoRA]) -> list[str]:
    """Names the first patch whose result in ComfyUI depends on an earlier one. A hand-written graph adds them all."""
    changed: dict[str, list[tuple | None]] = {}  # the offsets of earlier patches, by key
    for patch in (p for r in loras if r.strength for p in r.patches):
        earlier = changed.setdefault(patch.key, [])
        is_additive = patch.kind != "set" and "dora_scale" not in patch.tensors
        if not is_additive and any(_overlap(patch.offset, offset) for offset in earlier):
            return [f"a {'replacement' if patch.kind == 'set' else 'DoRA'} after another patch of {patch.key}"]
        earlier.append(patch.offset)
    return []


def _overlap(a: tuple | None, b: tuple | None) -> bool:
    """Returns whether two offsets of dimension, first index and count select a common element. None selects all."""
    return a is None or b is None or a[0] != b[0] or a[1] < b[1] + b[2] and b[1] < a[1] + a[2]


def _has_no_weights(value) -> bool:
    """Nodes that only scale a weight pass (None,) as its difference, at strength 0."""
    return isinstance(value, tuple) and len(value) == 1 and value[0] is None


def _patch(key, value, offset, function) -> Patch:
    name = getattr(function, "__name__", None) if function is not None else None
    if function is not None and name not in FUNCTIONS:
        raise Unsupported(key, f"it is reshaped by the function {name}")
    if offset is not None:
        offset = tuple(int(v) for v in offset)
    if isinstance(value, (tuple, list)):
        return _difference(key, value, offset, name)
    kind = getattr(value, "name", type(value).__name__)
    if kind not in ADAPTER_WEIGHTS:
        raise Unsupported(key, f"it is a {KNOWN.get(kind, kind)}")
    found = {n: v for n, v in zip(ADAPTER_WEIGHTS[kind], value.weights) if v is not None}
    for part in found:
        if part.startswith("!"):
            raise Unsupported(key, f"it is {part[1:]}")
    alpha, reshape = found.pop("alpha", None), found.pop("reshape", None)
    if alpha is not None and not math.isfinite(alpha) and "lokr_w1" in found and "lokr_w2" in found:
        alpha = None  # two whole factors do not use it, and ai-toolkit's 9999999999 is infinite in float16
    if alpha is not None and not math.isfinite(alpha):
        raise _refused(key, f"its alpha is {float(alpha)}: the file is damaged, or its training failed; remove it")
    # matrices may come as those of a convolution of one pixel
    tensors = {n: _plain(t.flatten(1) if t.dim() > 2 else t) for n, t in found.items()}
    if kind == "lora":
        up, down = tensors["up"], tensors["down"]
        if up.dim() != 2 or down.dim() != 2 or up.shape[1] != down.shape[0]:
            raise _refused(key, f"its up {list(up.shape)} and down {list(down.shape)} do not fit a linear layer")
    if reshape is not None:
        reshape = tuple(int(n) for n in reshape)
        if (reshape[0], math.prod(reshape[1:])) != (tensors["up"].shape[0], tensors["down"].shape[1]):
            raise _refused(key, f"its reshape_weight {list(reshape)} is not the shape of up times down")
    return Patch(key, kind, offset, name, None if alpha is None else float(alpha), tensors, reshape)


def _difference(key, value, offset, name) -> Patch:
    kind, data = (value[0], value[1]) if len(value) == 2 else ("diff", value)
    if kind in ("set", "diff") and not torch.is_tensor(data[0]):
        raise Unsupported(key, "it has no tensor")
    if kind == "set" and data[0].dim() == 1:  # of a norm, as in BFL's control LoRAs
        return Patch(key, kind, offset, name, None, {"set": _plain(data[0])})
    if kind != "diff":
        raise Unsupported(key, f"it is a patch of the kind {kind}")
    if len(data) > 1 and isinstance(data[1], dict) and data[1].get("pad_weight"):
        raise _refused(key, "it is a difference that makes the weight larger (pad_weight); remove it")
    return Patch(key, "diff", offset, name, None, {"diff": _plain(data[0])})


def _plain(t: torch.Tensor) -> torch.Tensor:
    """t as bodies carry it: fp8 and other storage is widened to float32, which is exact."""
    return t if t.dtype in (torch.float32, torch.bfloat16, torch.float16) else t.float()


class Unsupported(ClusterError):
    """A patch that hand-written graphs cannot apply. A recorded graph can."""

    def __init__(self, key: str, why: str):
        super().__init__(str(_refused(key, f"{why}; {SUPPORTED}, so merge this patch into the checkpoint or remove it")), "unsupported")
        self.reason = f"the patch of {key} ({why})"


def _refused(key: str, why: str) -> ClusterError:
    return ClusterError(f"distorch cannot apply the patch of {key}: {why}", "unsupported")
