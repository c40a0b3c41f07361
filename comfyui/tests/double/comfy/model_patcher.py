# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: ModelPatcher as far as nodes use it. Loading asserts what loading a remote
MODEL must not do: touch a weight or take memory.
"""

import contextlib
import copy
import uuid

from . import LocalOnly
from .patcher_extension import CallbacksMP

MODULE_STATE = ("_v", "_v_signature", "_v_block", "_pin_state", "_pins")


class ModelPatcher:
    def __init__(self, model, load_device, offload_device, size=0, weight_inplace_update=False, fast_disk=False):
        self.model, self.load_device, self.offload_device, self.size = model, load_device, offload_device, size
        self.weight_inplace_update, self.fast_disk, self.callbacks = weight_inplace_update, fast_disk, {}
        self.patches, self.object_patches, self.weight_wrapper_patches, self.hook_patches, self.injections = (
            {},
            {},
            {},
            {},
            {},
        )
        self.forced_hooks = self.cached_patcher_init = None
        self.current_hooks, self.is_injected, self.force_cast_weights = None, False, False
        if self.model.device is None:
            self.model.device = offload_device
        self.model_options = {"transformer_options": {}}
        self.patches_uuid = uuid.uuid4()
        self.wrappers, self.attachments = {}, {}
        self.backup, self.object_patches_backup = {}, {}

    def set_attachments(self, key, attachment):
        self.attachments[key] = attachment

    def loaded_size(self):
        return 0

    def clone(self, disable_dynamic=False, model_override=None, force_deepcopy=False):
        n = self.__class__(
            self.model,
            self.load_device,
            self.offload_device,
            self.size,
            weight_inplace_update=self.weight_inplace_update,
            fast_disk=self.fast_disk,
        )
        n.attachments = dict(self.attachments)
        n.callbacks = {k: v[:] for k, v in self.callbacks.items()}
        n.patches = {k: v[:] for k, v in self.patches.items()}
        n.patches_uuid = self.patches_uuid
        n.object_patches, n.weight_wrapper_patches = dict(self.object_patches), dict(self.weight_wrapper_patches)
        n.injections = dict(self.injections)
        n.model_options = copy.deepcopy(self.model_options)
        n.wrappers = {k: {k1: w[:] for k1, w in v.items()} for k, v in self.wrappers.items()}
        return n

    def get_free_memory(self, device):
        return 0

    def model_size(self):
        return self.size

    def add_patches(self, patches, strength_patch=1.0, strength_model=1.0):
        known, taken = self.model.state_dict(), []
        for k, value in patches.items():
            key, offset, function = (k, None, None) if isinstance(k, str) else (*k, None)[:3]
            if key in known:
                self.patches.setdefault(key, []).append((strength_patch, value, strength_model, offset, function))
                taken.append(k)
        self.patches_uuid = uuid.uuid4()
        return taken

    def set_model_patch(self, patch, name):
        self.model_options["transformer_options"].setdefault("patches", {}).setdefault(name, []).append(patch)

    def set_model_patch_replace(self, patch, name, block_name, number, transformer_index=None):
        self.model_options["transformer_options"].setdefault("patches_replace", {}).setdefault(name, {})[
            (block_name, number)
        ] = patch

    def set_model_attn1_patch(self, patch):
        self.set_model_patch(patch, "attn1_patch")

    def set_model_attn1_replace(self, patch, block_name, number, transformer_index=None):
        self.set_model_patch_replace(patch, "attn1", block_name, number, transformer_index)

    def add_object_patch(self, name, obj):
        self.object_patches[name] = obj

    def set_model_compute_dtype(self, dtype):
        self.add_object_patch("manual_cast_dtype", dtype)

    def add_weight_wrapper(self, name, function):
        self.weight_wrapper_patches.setdefault(name, []).append(function)

    def add_wrapper_with_key(self, wrapper_type, key, wrapper):
        self.wrappers.setdefault(wrapper_type, {}).setdefault(key, []).append(wrapper)

    def add_wrapper(self, wrapper_type, wrapper):
        self.add_wrapper_with_key(wrapper_type, None, wrapper)

    def set_injections(self, key, injections):
        self.injections[key] = injections

    def remove_injections(self, key):
        self.injections.pop(key, None)

    def set_model_optimized_attention(self, optimized_attention):
        self.model_options["transformer_options"]["optimized_attention_override"] = optimized_attention

    def patch_model(self, device_to=None, lowvram_model_memory=0, load_weights=True):
        self.inject_model()
        return self.model

    def inject_model(self):
        for injection in [i for listed in self.injections.values() for i in listed]:
            injection.inject(self)
            self.is_injected = True

    def unpatch_model(self, device_to=None, unpatch_weights=True):
        for injection in [i for listed in self.injections.values() for i in listed if self.is_injected]:
            injection.eject(self)
        self.is_injected = False

    def register_all_hook_patches(self, hooks, target_dict, model_options=None, registered=None):
        for hook in hooks.hooks:
            if hook.hook_type.value == "weight":
                self.add_hook_patches(hook, hook.weights)
        return registered

    def add_hook_patches(self, hook, patches):
        self.hook_patches[hook.hook_ref] = {key: [(1.0, value, 1.0, None, None)] for key, value in patches.items()}
        self.patches_uuid = uuid.uuid4()

    def prepare_hook_patches_current_keyframe(self, t, hook_group, model_options):
        for hook in hook_group.hooks:
            hook.hook_keyframe.prepare_current_keyframe(float(t[0]))

    def apply_hooks(self, hooks):
        if self.current_hooks != hooks:
            self.patch_hooks(hooks)
        return {}

    def _load_list(self):
        return list(self.model.parameters())

    def load(self, device_to=None, full_load=False):
        assert self.size == 1 and not self._load_list()
        self.unpatch_model()
        self.patch_model()
        assert self.model.memory_required([2, 16, 128, 128]) == 0
        self.model.manual_cast_dtype = self.object_patches.get("manual_cast_dtype")
        self.model.to(self.load_device)
        assert not any(hasattr(m, "comfy_patched_weights") for m in self.model.modules())

    def pre_run(self):
        self.model.current_patcher = self

    def is_dynamic(self):
        return True  # as the patcher that ComfyUI's loaders choose; a remote MODEL must deny it

    @contextlib.contextmanager
    def writable_models(self, conds, noise_shape, model_options):
        assert not self.is_dynamic(), "ComfyUI would allocate local caches for a remote MODEL"
        yield

    def add_callback_with_key(self, call_type, key, callback):
        self.callbacks.setdefault(call_type, []).append(callback)

    def prepare_state(self, timestep, model_options):
        for callback in self.callbacks.get(CallbacksMP.ON_PREPARE_STATE, []):
            callback(self, timestep, model_options)

    def cleanup(self):
        self.model.current_patcher = None
        for callback in self.callbacks.get(CallbacksMP.ON_CLEANUP, []):
            callback(self)

    def partially_load(self, device_to, extra_memory=0):
        raise LocalOnly

    def patch_weight_to_device(self, key, device_to=None, inplace_update=False):
        raise LocalOnly

    def deepclone_multigpu(self, new_load_device=None):
        raise LocalOnly

    def patch_hooks(self, hooks):
        raise LocalOnly

    def unpatch_hooks(self, whitelist_keys_set=None):
        raise LocalOnly

    def get_key_patches(self, filter_prefix=None):
        raise LocalOnly

    def model_state_dict(self, filter_prefix=None):
        raise LocalOnly

    def model_state_dict_for_saving(self, model=None, prefix=""):
        raise LocalOnly

    def state_dict_for_saving(self, clip_state_dict=None):
        raise LocalOnly
