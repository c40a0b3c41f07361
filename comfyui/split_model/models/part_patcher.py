# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The ModelPatcher of a text encoder, a VAE or another part whose weights are on the cluster."""

from __future__ import annotations

from typing import Any

from ...errors import shown
from ..weights.merging import Merger
from . import vae_batches
from .base_patcher import ClusterPatcher

MERGER = "distorch_merger"  # an attachment, which all clones of a patcher share


class PartPatcher(ClusterPatcher):
    """The patcher of a module whose weights are on the cluster."""

    def get_free_memory(self, device: Any) -> int:
        return vae_batches.free_memory(self.merger.deployment)

    @property
    def merger(self) -> Merger:
        merger: Merger = self.attachments[MERGER]
        return merger

    def patch_model(
        self, device_to: Any = None, lowvram_model_memory: int = 0, load_weights: bool = True, *args: Any, **kwargs: Any
    ) -> Any:
        """Applies pending patches even without load_weights, because the caller cannot patch remote weights itself."""
        if not load_weights and self._has_pending_patches():
            device_to, load_weights = device_to or self.load_device, True
        return super().patch_model(device_to, lowvram_model_memory, load_weights, *args, **kwargs)

    @shown
    def load(self, device_to: Any = None, *args: Any, **kwargs: Any) -> None:
        self.merger.restore()
        super().load(device_to, full_load=True)
        self.merger.apply(self)
        self.patch_hooks(self.forced_hooks)

    @shown
    def inject_model(self) -> None:
        super().inject_model()
        if self.injections:
            self.merger.bring_bypass_adapters(self.model)

    def unpatch_model(self, device_to: Any = None, unpatch_weights: bool = True) -> None:
        if unpatch_weights:
            self.merger.restore()
        super().unpatch_model(device_to, unpatch_weights)
