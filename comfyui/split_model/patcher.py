# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The MODEL: a ModelPatcher whose diffusion model is computed by the cluster."""

from __future__ import annotations

import logging

import torch

import comfy.model_management
from comfy.patcher_extension import WrappersMP

from ..comfy_internals import boundary
from . import bypass, inside, lora, recording, refuse
from ..cluster import late, sharing
from ..comfy_internals.host import state as host_state
from .recording import state as recording_state
from ..cluster.endpoint import precision
from .handwritten import lora_shapes
from .sampling import batching, forms
from ..comfy_internals.host import merge_code
from .weights import merging, weight_patches
from .handwritten import causal
from ..comfy_internals.host import progress, speed
from .sampling import hook_conditions, local_layers
from .models.base_patcher import ClusterPatcher
from .deferred import windows
from ..errors import ClusterError, shown
from .handwritten.lora_hooks import HookLoras
from .forwards.runs import Run, end
from .remote import RemoteModel, tokens

log = logging.getLogger("distorch")

KEY = "distorch"
PREFIX = lora.PREFIX
PREFERENCE = ".config"  # ends names of LoRA files that say how fast attention should be, not what it is


@shown
def elsewhere(*args, **kwargs):
    raise refuse.weights_are_remote()


class RemotePatcher(ClusterPatcher):
    """Keeps patches as a local MODEL does, and LoRAs also in the form that hand-written graphs take.

    The constructor is ModelPatcher's, as clone calls it.
    """

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.distorch_loras: list[lora.LoRA] = []
        self.distorch_injected: dict[str, list[lora.LoRA]] = {}  # the injections that are bypass LoRAs
        self.distorch_bypass_hooks: dict[str, list] = {}  # ComfyUI's objects of those injections
        self.distorch_added: dict[str, tuple] = {}  # by weight: the fingerprints of the patches that add_patches got
        self.distorch_reasons: list[str] = []  # weight patches that only a recorded graph can apply
        self._hook_loras: tuple[object, HookLoras] | None = None  # with the patches that they were made from

    @shown
    def clone(self, *args, **kwargs):
        if kwargs.get("force_deepcopy"):
            raise refuse.cannot_copy()
        n = super().clone(*args, **kwargs)
        n.distorch_loras, n.distorch_injected = list(self.distorch_loras), dict(self.distorch_injected)
        n.distorch_bypass_hooks = dict(self.distorch_bypass_hooks)
        n.distorch_added = dict(self.distorch_added)
        n.distorch_reasons = list(self.distorch_reasons)
        return n

    @property
    def loras(self) -> list[lora.LoRA]:
        """The LoRAs of this thread's next hand-written forward."""
        return self._fixed_loras + (self.find_hook_loras().list_loras() if self.hook_patches else [])

    @property
    def _fixed_loras(self) -> list[lora.LoRA]:
        return self.distorch_loras + [r for found in self.distorch_injected.values() for r in found]

    def find_weight_reasons(self) -> list[str]:
        """Names everything that would make ComfyUI's weights differ from those of the hand-written graph."""
        reasons = self.distorch_reasons + (self.remote.differences if self.remote is not None else [])
        if weight_patches.fingerprint_all(self.patches) != self.distorch_added:
            reasons.append("weights that were patched without add_patches")
        hooks = (hook for listed in self.distorch_bypass_hooks.values() for hook in listed)
        reasons += [f"another pack's {name}" for name in merge_code.find_foreign(self, hooks)]
        if len(self._fixed_loras) > lora.MAX_LORAS:
            reasons.append(f"more than {lora.MAX_LORAS} LoRAs")
        return reasons + lora.find_order_dependence(self.distorch_loras)

    def find_hook_loras(self) -> HookLoras:
        """Returns the registered weight hooks in the form that hand-written graphs take."""
        revision = (self.patches_uuid, *self.hook_patches)
        if self._hook_loras is None or self._hook_loras[0] != revision:
            self._hook_loras = revision, HookLoras(self.remote, self._keys, self.hook_patches, self._fixed_loras)
        return self._hook_loras[1]

    def _select_hooks(self, hooks):
        super()._select_hooks(hooks if self.forms.is_recording else None)
        if self.hook_patches and not self.forms.is_recording:
            self.find_hook_loras().select(hooks)

    @property
    def merger(self) -> merging.Merger | None:
        return self.forms.merger

    @property
    def weight_dtype(self) -> torch.dtype | None:
        """If a node asks a replaced loader for float32, both forms read the file's weights without rounding them."""
        is_float32 = self.model_options["transformer_options"].get(speed.DTYPE) == "f32"
        is_default = self.forms.deployment is not None and "dtype" not in self.forms.deployment.target.wanted
        return torch.float32 if self.forms.replaces_loader and is_float32 and is_default else None

    def _has_pending_patches(self) -> bool:
        return self.forms.is_recording and super()._has_pending_patches()  # a hand-written forward names its LoRAs

    def is_dynamic(self):
        return False

    @property
    def forms(self) -> forms.Forms:
        return forms.of(self.model)

    @property
    def remote(self) -> RemoteModel | None:
        """The hand-written form. A model of no known family has none."""
        return self.forms.remote

    def _ignore(self, choice: str):
        """Records a speed option instead of patching the model. The next run chooses the cluster's kernel or reports it."""
        options = self.model_options["transformer_options"]
        options[speed.IGNORED] = tuple(dict.fromkeys((*options.get(speed.IGNORED, ()), choice)))

    @property
    def _keys(self) -> dict[str, str]:
        """ComfyUI's names of the weights to the checkpoint's."""
        return {PREFIX + k: v for k, v in self.remote.names.items()}

    @shown
    def add_patches(self, patches, strength_patch=1.0, strength_model=1.0):
        is_merge = any(isinstance(value, list) for value in patches.values())  # another model's weights
        if is_merge or strength_model != 1.0:
            self._require_merger()
        preferences = [k for k in patches if isinstance(k, str) and k.endswith(PREFERENCE)]
        if preferences:
            log.info(
                "distorch: the attention preference of %d layers is ignored: the cluster uses its own kernels",
                len(preferences),
            )
            patches = {k: v for k, v in patches.items() if k not in preferences}
        if self.remote is not None and not is_merge and strength_model == 1.0:
            self._keep_lora(patches, strength_patch)
        taken = super().add_patches(patches, strength_patch, strength_model)
        for at in filter(set(taken).__contains__, patches):
            key, offset, function = lora.split_key(at)
            added = weight_patches.fingerprint((strength_patch, patches[at], strength_model, offset, function))
            self.distorch_added[key] = (*self.distorch_added.get(key, ()), added)
        reason = "a model merge" if is_merge else "scaled weights"
        if taken and (is_merge or strength_model != 1.0) and reason not in self.distorch_reasons:
            self.distorch_reasons.append(reason)
        return taken + preferences

    def _keep_lora(self, patches, strength):
        """Converts patches for the hand-written graph, or notes why it cannot apply them."""
        # find_weight_reasons names another pack's adapters, whose tensors may mean anything.
        patches = {at: value for at, value in patches.items() if not merge_code.is_foreign(type(value))}
        patches = lora_shapes.select_applicable(patches, lora_shapes.current(self.remote, self.distorch_loras))
        try:
            found = lora.read(patches, self._keys, strength)
        except lora.Unsupported as e:
            if self.forms.deployment is None:
                raise
            self.distorch_reasons.append(e.reason)
            return
        self.distorch_loras.extend(found.uploads())
        if any(p.reshape for p in found.patches):
            self.add_object_patch("concat_cond", lora_shapes.widened_concat_cond(self.remote, self.distorch_loras))

    def load(self, *args, **kwargs):
        """Also moves the small modules beside the diffusion model. ComfyUI does that only if its GPU has free memory."""
        super().load(*args, **kwargs)
        self.model.to(self.load_device)

    @shown
    def patch_model(self, *args, **kwargs):
        model = super().patch_model(*args, **kwargs)
        if self.forms.is_recording:
            self.forms.merger.apply(self)
            self.forms.merger.move(model.diffusion_model, self.load_device)
        return model

    def unpatch_model(self, *args, **kwargs):
        if self.forms.merger is not None:
            self.forms.merger.restore()
        return super().unpatch_model(*args, **kwargs)

    @shown
    def inject_model(self):
        if self.forms.is_recording:
            super().inject_model()
            if self.is_injected:
                self.forms.merger.bring_bypass_adapters(self.model)

    def set_model_optimized_attention(self, optimized_attention):
        if speed.kernel_name(optimized_attention):
            self.model_options["transformer_options"][speed.OVERRIDE] = speed.make_overrides(optimized_attention)[0]
        else:
            super().set_model_optimized_attention(optimized_attention)

    def set_model_compute_dtype(self, dtype):
        super().set_model_compute_dtype(dtype)
        self.model_options["transformer_options"][speed.DTYPE] = speed.DTYPE_NAMES.get(dtype)

    def add_object_patch(self, name, obj):
        if refuse.inside(name) and (choice := speed.object_patch_name(self.model, name, obj)):
            return self._ignore(choice)
        return super().add_object_patch(name, obj)

    def add_wrapper_with_key(self, wrapper_type, key, wrapper):
        if wrapper_type == WrappersMP.APPLY_MODEL and key == speed.COMPILE:
            return self._ignore(speed.COMPILE)
        super().add_wrapper_with_key(wrapper_type, key, wrapper)
        keyed = self.wrappers[wrapper_type]
        if wrapper_type == WrappersMP.CALC_COND_BATCH and KEY in keyed:
            keyed[KEY] = keyed.pop(KEY)  # innermost, so that other wrappers see one call per step

    @shown
    def set_injections(self, key, injections):
        """Keeps an injection. The hand-written graph takes one that consists of bypass LoRAs as ordinary LoRAs."""
        if self.injections.get(key) and injections:
            log.warning("distorch: the injection %s was added again and replaces the earlier one, as on a local MODEL", key)
        self._forget_bypass(key)
        if injections and self.remote is not None:
            self._keep_bypass(key, injections)
        super().set_injections(key, injections)

    def _keep_bypass(self, key, injections):
        """Tries injections on the modules, and keeps the LoRAs that they add unless they also do anything else."""
        watch = self.remote.watch
        changed = inside.injected(
            watch, lambda: [i.inject(self) for i in injections], lambda: [i.eject(self) for i in injections]
        )
        hooks = bypass.find_hooks(changed)
        if not hooks or watch.changes():
            return
        try:
            self.distorch_injected[key] = bypass.read(hooks, self._keys)
        except lora.Unsupported:
            if self.forms.deployment is None:
                raise
            return
        self.distorch_bypass_hooks[key] = list(hooks.values())

    def _forget_bypass(self, key):
        self.distorch_injected.pop(key, None)
        self.distorch_bypass_hooks.pop(key, None)

    def remove_injections(self, key):
        self._forget_bypass(key)
        super().remove_injections(key)


@shown
def sampling(executor, *args, **kwargs):
    """OUTER_SAMPLE: chooses the form for one sampling. Nothing is loaded yet, and conditions and patches are known.

    A patch that appears only during a hand-written sampling restarts it, so that all steps have one form.
    """
    guider = executor.class_obj
    patcher = guider.model_patcher
    state = patcher.forms
    restore_keyframes = hook_conditions.save_keyframes(guider.conds.values())
    headers = progress.describe(args, kwargs)
    reasons = find_reasons(guider) if state.remote is not None else []
    given = progress.name_arguments(args, kwargs)
    if video := causal.prepare(guider, given):
        headers["Distorch-Steps"] = str(video.count_calls(len(given["sigmas"]) - 1))
    elif state.is_causal:
        reasons.append(causal.OTHER_SAMPLER)
    if state.remote is not None and not reasons:
        conds = {name: [c.copy() for c in listed] for name, listed in guider.conds.items()}  # ComfyUI changes them
        try:
            return sample_hand_written(guider, lambda: executor(*args, **kwargs), headers, video)
        except (RuntimeError, ClusterError) as e:
            cause = refuse.cause(e)
            if not isinstance(cause, (refuse.Refusal, recording.Refused)):
                raise
            reasons, guider.conds = cause.found if isinstance(cause, refuse.Refusal) else [cause.what], conds
    if not state.can_record_sampling:
        state.refused = True
        raise refuse.Refusal(reasons, state.obstacle)

    def sample():
        restore_keyframes()  # an abandoned attempt has advanced them
        return sample_recorded(guider, lambda: executor(*args, **kwargs), list(dict.fromkeys(reasons)), headers)

    return local_layers.sample_or_fall_back(guider, sample)


def find_reasons(guider) -> list[str]:
    """Names everything in a sampling that the hand-written graph cannot compute."""
    patcher, options = guider.model_patcher, guider.model_options
    found = refuse.in_conditions(guider.conds)
    found += refuse.in_options(options.get("transformer_options") or {}, patcher.remote.step_inputs)
    found += refuse.in_patcher(patcher) + inside.named(patcher.forms.watch.changes())
    found += patcher.forms.find_replaced_code(patcher)
    return found + (refuse.in_guidance(options) if patcher.forms.can_record_sampling else [])


def sample_hand_written(guider, sample, headers: dict, video: causal.Video | None):
    patcher = guider.model_patcher
    remote = patcher.remote
    run, outer = Run(least(guider.conds), headers), remote.run
    remote.run, run.video = run, video
    try:
        with patcher.forms.using(forms.HAND_WRITTEN), recording_state.downloads.forbidden():
            return sample_and_report(sample, run, remote.target, patcher.load_device, "hand-written graph")
    finally:
        remote.run = outer


def sample_recorded(guider, sample, reasons: list[str], headers: dict):
    """reasons is empty for a model of no known family."""
    patcher, options = guider.model_patcher, guider.model_options["transformer_options"]
    state, deployment = patcher.forms, patcher.forms.deployment
    state.merger.restore()  # a node may have loaded the model without sampling it
    is_changed = bool(state.watch.changes())
    injected = set(patcher.injections) - set(patcher.distorch_injected) - {bypass.KEY}
    state.is_modified = is_changed or bool(injected) or any(map(refuse.inside, patcher.object_patches))
    state.is_modified |= state.may_combine_rows(patcher)
    state.reasons, state.is_first_step = reasons, True
    form = "recorded graph, because " + (f"of {', '.join(reasons)}" if reasons else "the model has no hand-written one")
    run = state.recorded_run = Run(headers=headers)
    run.choices = speed.choices(options, state.watch.compiled)
    run.wanted = precision.with_choices(deployment.target.wanted, options)
    if speed.override_name(options.get(speed.OVERRIDE)):  # the options are this sampling's copy
        del options[speed.OVERRIDE]  # the spec selects the cluster's equivalent of this kernel
    try:
        with state.using(forms.RECORDED), deployment.running(run, run.wanted):
            return sample_and_report(sample, run, deployment.target, patcher.load_device, form)
    finally:
        state.reasons, state.recorded_run = [], None
        patcher.unpatch_model(unpatch_weights=False)
        if "latent_format" in patcher.object_patches:  # a sampler's node reads it afterwards, for denoised_output
            patcher.object_patches_backup["latent_format"] = patcher.model.latent_format
            patcher.model.latent_format = patcher.object_patches["latent_format"]
        if not is_changed:
            state.watch.accept_changes()  # the model's own code may have stored caches in its modules


def sample_and_report(sample, run: Run, target, device: torch.device, form: str):
    """Runs a sampling as one run of the cluster. Shows which GPUs computed it, and logs what that gained."""
    share = sharing.Sharing(target, device)
    share.before()
    run.routing.begin_sampling()
    log.info("distorch: %s: %s", target.part, form)
    if notice := host_state.version_notice.take():
        log.warning("distorch: %s", notice)
        run.notices.append(notice)
    late.show("\n".join(run.notices))  # replaces the previous image's line
    try:
        result = sample()
        for placed in run.routing.describe():
            log.info("distorch: %s", placed)
        target.cluster.last_image = run.outcome.finish(target.part, target.needed, int(run.headers.get("Distorch-Steps", 0)))
        if line := run.outcome.describe():
            log.info("distorch: %s", line)
            run.outcome.show(run.notices)
        return result
    finally:
        if run.forwards:
            target.cluster.last[target.part] = run.summary()
        log.info("distorch: %s: %s", target.part, run.summary())
        end(target.cluster, run)
        share.after()


def least(conditions: dict) -> dict:
    """The text length that all conditions of a sampling fit into, so that the longer of
    two texts does not place the model anew.
    """
    lengths = [
        c["cross_attn"].shape[1]
        for listed in conditions.values()
        for c in listed or []
        if torch.is_tensor(c.get("cross_attn")) and c["cross_attn"].dim() == 3
    ]
    return {"text_tokens": tokens(max(lengths))} if lengths else {}


def build(model, remote: RemoteModel | None, deployment, obstacle: str = "") -> RemotePatcher:
    """Returns the MODEL for a BaseModel whose weights have no memory. The other arguments are those of Forms."""
    boundary.require(boundary.Feature.MODELS)
    forms.Forms(model, remote, deployment, obstacle)
    windows.install()
    model.device = None  # left to the patcher
    # No memory of ComfyUI's is used, so nothing is to be reserved, moved out or split.
    model.memory_required = lambda *args, **kwargs: 0
    if deployment is None:
        model.state_dict_for_saving = elsewhere
    patcher = RemotePatcher(
        model,
        load_device=comfy.model_management.get_torch_device(),
        offload_device=comfy.model_management.unet_offload_device(),
        size=1,
    )
    patcher.add_wrapper_with_key(WrappersMP.OUTER_SAMPLE, KEY, sampling)
    patcher.add_wrapper_with_key(WrappersMP.CALC_COND_BATCH, KEY, batching.compute)
    return patcher
