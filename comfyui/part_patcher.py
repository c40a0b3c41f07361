# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The ModelPatcher of a text encoder, a VAE or another part whose weights are on the cluster."""

from __future__ import annotations

from typing import Any

import comfy.model_patcher

from . import merging, refuse, vae_batches
from .errors import ClusterError, NeedsLocalModel, shown

MERGER = "distorch_merger"  # an attachment, which all clones of a patcher share


@shown
def refuse_weights(*args: Any, **kwargs: Any) -> None:
    raise ClusterError(
        "the weights are on the cluster, so they cannot be merged or saved here: load the model with ComfyUI's own "
        "loader",
        "unsupported",
    )


class PartPatcher(comfy.model_patcher.ModelPatcher):
    """The patcher of a module whose weights are on the cluster."""

    def get_free_memory(self, device: Any) -> int:
        return vae_batches.free_memory(self.attachments[MERGER].deployment)

    @shown
    def add_patches(self, patches: dict[Any, Any], *args: Any, **kwargs: Any) -> Any:
        merging.check(patches)
        return super().add_patches(patches, *args, **kwargs)

    def _load_list(self, *args: Any, **kwargs: Any) -> list[Any]:
        return []  # of modules for ComfyUI to patch, offload and pin

    @shown
    def load(self, device_to: Any = None, *args: Any, **kwargs: Any) -> None:
        self.attachments[MERGER].restore()
        super().load(device_to, full_load=True)
        self.attachments[MERGER].apply(self)

    @shown
    def inject_model(self) -> None:
        super().inject_model()
        if self.injections:
            self.attachments[MERGER].bring_bypass_adapters(self.model)

    def unpatch_model(self, device_to: Any = None, unpatch_weights: bool = True) -> None:
        if unpatch_weights:
            self.attachments[MERGER].restore()
        super().unpatch_model(device_to, unpatch_weights)

    @shown
    def add_hook_patches(self, hook: Any, *args: Any, **kwargs: Any) -> None:
        raise refuse.refusal([refuse.hook(hook)])

    @shown
    def deepclone_multigpu(self, *args: Any, **kwargs: Any) -> None:
        raise NeedsLocalModel(refuse.COPY)

    get_key_patches = state_dict_for_saving = model_state_dict_for_saving = refuse_weights
