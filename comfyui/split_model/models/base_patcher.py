# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What the patchers of a MODEL and of other parts share: merges, weight hooks, and access to remote weights."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from typing import Any

import comfy.model_patcher
import torch

from ...errors import shown
from .. import refuse
from ..recording import calls
from ..weights import exporting
from ..weights import state as weights_state
from ..weights.merging import Merger
from ..weights.weight_patches import keep_weight


class ClusterPatcher(comfy.model_patcher.ModelPatcher):
    """A patcher that never writes into weights, because they are on the cluster."""

    @property
    def merger(self) -> Merger | None:
        """The state that all clones share. It is None for a model that cannot be recorded."""
        raise NotImplementedError

    @property
    def weight_dtype(self) -> torch.dtype | None:
        """The dtype in which agents read the weights for this patcher. It is None if the loader's dtype applies."""
        return None

    def _select_hooks(self, hooks: Any) -> None:
        """Makes the next forwards use a HookGroup, or None, at its present strengths."""
        if self.merger is not None:
            self.merger.hooks.select(self, hooks)

    def _require_merger(self) -> Merger:
        if self.merger is None:
            raise refuse.weights_are_remote()
        return self.merger

    def forbid_patches(self, obstacle: str) -> None:
        """Makes this patcher and its clones refuse weight patches and weight hooks with a text."""
        self._require_merger().obstacle = obstacle

    def _has_pending_patches(self) -> bool:
        """Returns whether the modules lack this patcher's weight patches, or have those of a clone."""
        return self.merger is not None and self.merger.applied != self.patches_uuid

    def partially_load(self, device_to: Any, *args: Any, **kwargs: Any) -> Any:
        """Applies the patches even if another pack has replaced ComfyUI's method and patches only local weights."""
        loaded = super().partially_load(device_to, *args, **kwargs)
        if self._has_pending_patches():
            self.patch_model(device_to)
        return loaded

    def _load_list(self, *args: Any, **kwargs: Any) -> list[Any]:
        return []  # of modules for ComfyUI to patch, offload and pin

    @shown
    def deepclone_multigpu(self, *args: Any, **kwargs: Any) -> None:
        raise refuse.cannot_copy()

    @contextlib.contextmanager
    def _listing_keys(self) -> Iterator[None]:
        """Stops state_dict from detaching each weight, which is slow for remote ones.

        A merge calls it for every key.
        """
        names: Any = vars(self.model)
        outer = {name: names[name] for name in names.keys() & {"state_dict"}}
        names["state_dict"] = functools.partial(self.model.state_dict, keep_vars=True)
        try:
            yield
        finally:
            del names["state_dict"]
            names.update(outer)

    def add_patches(self, patches: dict[Any, Any], *args: Any, **kwargs: Any) -> Any:
        remote = {
            key: list(value) if isinstance(value, exporting.KeyPatches) else value for key, value in patches.items()
        }
        with self._listing_keys():
            return super().add_patches(remote, *args, **kwargs)

    @shown
    def get_key_patches(self, filter_prefix: str | None = None) -> dict[str, Any]:
        originals = self._require_merger().list_originals(self.model)
        keys = [key for key in originals if key.startswith(filter_prefix or "")]
        return exporting.share_progress(
            {key: [(originals[key], keep_weight), *self.patches.get(key, ())] for key in keys}
        )

    @shown
    def model_state_dict(self, filter_prefix: str | None = None) -> Any:
        """Returns remote tensors. As on a local model, they include the patches once the patcher has been loaded."""
        weights = super().model_state_dict(filter_prefix)
        if self.merger is not None and getattr(self.model, "current_weight_patches_uuid", None) == self.patches_uuid:
            weights.update((key, t.detach()) for key, t in self.merger.merge(self).items() if key in weights)
        return weights

    @shown
    def patch_weight_to_device(
        self, key: str, device_to: Any = None, inplace_update: bool = False, return_weight: bool = False, **_: Any
    ) -> torch.Tensor | None:
        """Downloads a patched weight if it is to be returned. Otherwise the agents patch it when they load it."""
        merger = self._require_merger()
        if not return_weight:
            return None
        weight: torch.Tensor = exporting.download(merger.merge(self).get(key, merger.find_original(self.model, key)))
        return weight if device_to is None else weight.to(device_to)

    @shown
    def model_state_dict_for_saving(self, model: Any = None, prefix: str = "") -> Any:
        """Downloads the patched weights of the model, or of its submodule with a prefix."""
        merger = self._require_merger()
        weights = {**merger.list_originals(self.model), **merger.merge(self), **merger.hooks.list_merged()}
        own = (self.model if model is None else model).state_dict(keep_vars=True)
        return exporting.download({key: weights.get(prefix + key, t).detach() for key, t in own.items()})

    @shown
    def state_dict_for_saving(self, *args: Any, **kwargs: Any) -> Any:
        self._require_merger()
        return exporting.download(super().state_dict_for_saving(*args, **kwargs))

    @shown
    def add_hook_patches(self, *args: Any, **kwargs: Any) -> Any:
        """Every sampling registers its hooks again, which must not hash and merge the other patches again."""
        revision = self.patches_uuid
        with self._listing_keys():
            taken = super().add_hook_patches(*args, **kwargs)
        if self.merger is not None:
            if any(self.hook_patches.values()):
                self.merger.require_patchable()
            self.merger.keep_merged(revision, self.patches_uuid)
        return taken

    def prepare_hook_patches_current_keyframe(self, *args: Any, **kwargs: Any) -> None:
        # Its comparisons differ between steps. As events of a recording, they would defeat the prediction of inputs.
        with weights_state.keyframe_lock, calls.unrecorded():
            super().prepare_hook_patches_current_keyframe(*args, **kwargs)

    @shown
    def apply_hooks(self, hooks: Any, *args: Any, **kwargs: Any) -> Any:
        options = super().apply_hooks(hooks, *args, **kwargs)
        if self.hook_patches:
            self._select_hooks(hooks)  # ComfyUI skips patch_hooks if another thread has applied the same group
            if self.merger is not None:
                self.merger.hooks.announce_strengths()
        return options

    @shown
    def patch_hooks(self, hooks: Any) -> None:
        self._select_hooks(hooks)
        self.current_hooks = hooks

    def unpatch_hooks(self, whitelist_keys_set: Any = None) -> None:
        self.patch_hooks(None)
