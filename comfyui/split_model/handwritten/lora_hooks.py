# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Applies weight hooks to a hand-written graph, whose forwards each name their LoRAs and strengths."""

from __future__ import annotations

import collections
import threading
from typing import TYPE_CHECKING, Any

from .. import lora
from . import lora_shapes

if TYPE_CHECKING:
    from ..remote import RemoteModel


class HookLoras:
    """The registered hooks of a patcher as LoRAs. If reasons is not empty, only a recorded graph can apply them."""

    def __init__(
        self, remote: RemoteModel, keys: dict[str, str], hook_patches: dict[Any, Any], fixed: list[lora.LoRA]
    ) -> None:
        """keys maps ComfyUI's names of the weights to the checkpoint's. fixed are the LoRAs that are no hooks."""
        self.reasons: list[str] = []
        self._thread = threading.local()  # conditions with different hooks are in flight together
        self._files: dict[str, list[tuple[Any, lora.LoRA]]] = {}  # by digest: each use with its hook_ref
        shapes = lora_shapes.current(remote, fixed)
        try:
            found = [(ref, r) for ref, patches in hook_patches.items() for r in _read(patches, keys, shapes)]
        except lora.Unsupported as e:
            self.reasons.append(f"a LoRA hook with {e.reason}")
            return
        for ref, r in found:
            self._files.setdefault(remote.digests.of(r), []).append((ref, r))
        if found and len(self._files) + len(fixed) > lora.MAX_LORAS:
            self.reasons.append(f"more than {lora.MAX_LORAS} LoRAs and LoRA hooks")
        if len(found) + len(fixed) > 1 and any("dora_scale" in p.tensors for _, r in found for p in r.patches):
            self.reasons.append("a DoRA hook beside another LoRA")

    def select(self, hooks: Any) -> None:
        """Sets the HookGroup, or None, of this thread's next forwards."""
        # The strength of an interpolated keyframe is a tensor.
        self._thread.strengths = {
            hook.hook_ref: float(hook.strength) for hook in (hooks.hooks if hooks is not None else ())
        }

    def list_loras(self) -> list[lora.LoRA]:
        """Returns the LoRAs of this thread's next forward. Inactive ones have strength 0, so that one plan has all."""
        strengths = getattr(self._thread, "strengths", {})
        return [
            lora.LoRA(uses[0][1].patches, sum(r.strength * strengths.get(ref, 0.0) for ref, r in uses))
            for uses in self._files.values()
        ]


def _read(patches: dict[str, list[Any]], keys: dict[str, str], shapes: dict[str, lora_shapes.Shape]) -> list[lora.LoRA]:
    """Returns one hook's patches as LoRAs. It raises lora.Unsupported."""
    files: dict[tuple[float, int], dict[Any, Any]] = {}  # a file has one strength, and one patch for each range of rows
    counts: collections.Counter[Any] = collections.Counter()
    for key, listed in patches.items():
        for strength, value, strength_model, offset, function in listed:
            if strength_model != 1.0 or isinstance(value, list) or key not in keys:
                raise lora.Unsupported(key, "it is no LoRA of a layer")
            counts[key, offset] += 1
            files.setdefault((strength, counts[key, offset]), {})[key, offset, function] = value
    found = [lora.read(file, keys, strength) for (strength, _), file in files.items()]
    for file in files.values():
        for at, reason in lora_shapes.find_skipped(file, shapes).items():
            if reason == lora_shapes.HAS_SUBMODULES:  # unlike other patches, a hook changes such a parameter
                raise lora.Unsupported(at[0], "its module has submodules")
            raise lora.Unsupported(at[0], reason)
    for patch in (p for r in found for p in r.patches):
        if patch.kind == "set" or patch.reshape:
            raise lora.Unsupported(patch.key, "it replaces or widens the weight")
    return found
