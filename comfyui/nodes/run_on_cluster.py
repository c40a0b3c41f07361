# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The node that puts a MODEL, a CLIP or a VAE of any loader on the cluster."""

from __future__ import annotations

import contextlib
import copy
import functools
import logging
import sys
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import comfy.model_management
import comfy.model_patcher
import torch
from comfy.patcher_extension import WrappersMP

from ..cluster.endpoint import precision, uploads
from ..cluster.endpoint import state as endpoint_state
from ..comfy_internals import boundary
from ..comfy_internals.host import entries, speed
from ..errors import ClusterError, NeedsLocalModel, shown
from ..split_model import patcher, refuse
from ..split_model.models.part_patcher import PartPatcher
from ..split_model.recording import loading
from ..split_model.recording.api import WEIGHT_DTYPES
from ..split_model.recording.calls import CPU
from ..split_model.recording.deployment import Deployment
from ..split_model.weights.module_copies import FP8_DTYPES, ChooseDtype, Copies
from ..split_model.weights.weight_guard import WeightGuard
from . import CATEGORY, loaders, nodes
from . import state as nodes_state

log = logging.getLogger("distorch")

TITLE = "Run on the cluster (distorch)"
NAME_DIGITS = 8  # of a digest, which distinguish the deployments of two models of one class
BACKUPS = ("backup", "backup_buffers", "object_patches_backup", "hook_backup")  # of a ModelPatcher and its clones
# The attributes of a ModelPatcher that belong to its modules. All others describe its patches.
MODULE_STATE = (
    *("model", "size", "parent", "load_device", "offload_device", "weight_inplace_update", "clone_base_uuid"),
    *(*BACKUPS, "cached_hook_patches", "current_hooks"),
    *("pinned", "is_injected", "cached_patcher_init", "non_dynamic_delegate_model"),
)

Inputs = dict[str, Any]


class RunOnCluster:
    DESCRIPTION = (
        "Runs a MODEL, CLIP or VAE of any loader on a distorch cluster. Its weights are uploaded once. "
        "The settings apply to the first connected input."
    )
    CATEGORY, FUNCTION = CATEGORY, "run"
    RETURN_TYPES = ("MODEL", "CLIP", "VAE")

    @classmethod
    def INPUT_TYPES(cls) -> dict[str, Any]:
        tooltip = "It may come from any loader, and may have LoRAs. It stays usable in ComfyUI."
        objects = {kind.lower(): (kind, {"tooltip": tooltip}) for kind in cls.RETURN_TYPES}
        settings = {**nodes.placement_inputs(), **precision.inputs(), **nodes.replica_inputs()}
        return {"required": {}, "optional": {**objects, **settings}}

    @classmethod
    def IS_CHANGED(cls, **inputs: Any) -> int:
        """Has ComfyUI run the node again after a refusal of changed weights."""
        # The key is the kind of input, because this method sees only which inputs are connected. With the node's id as
        # an input, ComfyUI would not reuse the output in another workflow.
        return sum(
            nodes_state.upload_generations.current(kind) for kind in cls.RETURN_TYPES if kind.lower() in inputs
        )

    @shown
    @nodes.waits_for_cluster
    def run(self, model: Any = None, clip: Any = None, vae: Any = None, **inputs: Any) -> tuple[Any, ...]:
        if model is None and clip is None and vae is None:
            raise ClusterError(f"{TITLE} has no input: connect a MODEL, a CLIP or a VAE", "bad_request")
        boundary.require(boundary.Feature.MODELS, boundary.Feature.RECORDING, boundary.Feature.RUN_ON_CLUSTER)
        results = []
        with torch.inference_mode():
            for given, move in ((model, _move_model), (clip, _move_clip), (vae, _move_vae)):
                if isinstance(getattr(given, "patcher", given), (patcher.RemotePatcher, PartPatcher)):
                    log.info("distorch: %s: an input is on the cluster already, and keeps its own settings", TITLE)
                elif given is not None:
                    given = move(given, inputs)
                inputs = inputs if given is None else {}
                results.append(given)
        return tuple(_block_output(kind) if r is None else r for kind, r in zip(self.RETURN_TYPES, results))


def _block_output(kind: str) -> Any:
    """Returns the output of an input that is not connected. A node that uses it fails with its message."""
    from comfy_execution.graph import ExecutionBlocker

    return ExecutionBlocker(f"the output {kind} of {TITLE} is used, but its input {kind.lower()} is not connected")


def _move_model(source: Any, inputs: Inputs) -> Any:
    _unload(source, "MODEL")
    original = source.model
    if not isinstance(getattr(original, "diffusion_model", None), torch.nn.Module):
        raise _refuse("MODEL", f"its class {type(original).__name__} has no diffusion_model")
    copies = Copies("MODEL")
    model, chosen, stored = copies.copy(original), _read_dtype(inputs), original.get_dtype()
    dtype = chosen or getattr(original, "manual_cast_dtype", None) or stored
    wanted = {
        **loaders.placement(inputs),
        **precision.spec_of(inputs.get("precision", precision.EXACT), inputs.get("kernels", "")),
        **nodes.replica_spec(inputs.get("numerics", nodes.STABLE), inputs.get("run_on", "")),
        **({"dtype": speed.DTYPE_NAMES[dtype]} if chosen or dtype != stored else {}),
    }

    def choose_dtype(module: torch.nn.Module, t: torch.Tensor) -> torch.dtype:
        return dtype if t.dtype in FP8_DTYPES or chosen and t.dtype == stored else t.dtype

    deployment, guard = _deploy(source, copies, original.diffusion_model, choose_dtype, "diffusion", wanted)
    if chosen:
        model.manual_cast_dtype = chosen
        _replace_attributes(model.diffusion_model, "dtype", stored, chosen)
    result = patcher.build(model, None, deployment)
    result.forms.records_apart = inputs.get("record_apart", False)
    wrapper = _surround_steps(weakref.ref(original), copies, guard)
    result.add_wrapper_with_key(WrappersMP.SAMPLER_SAMPLE, patcher.KEY, wrapper)
    _copy_patches(source, result, copies)
    return result


def _surround_steps(original: weakref.ref[Any], copies: Copies, guard: WeightGuard) -> Callable[..., Any]:
    """Returns the SAMPLER_SAMPLE wrapper, which covers the code that runs between the recorded calls."""

    @shown
    def sample(executor: Any, *args: Any, **kwargs: Any) -> Any:
        with contextlib.ExitStack() as stack:
            if getattr(original(), "current_patcher", None) is None:  # a guider may sample the local MODEL too
                stack.enter_context(copies.redirecting())
            result = executor(*args, **kwargs)
        guard.check(is_last=True)
        return result

    return sample


def _move_clip(source: Any, inputs: Inputs) -> Any:
    chosen = _read_dtype(inputs)

    def choose_dtype(module: torch.nn.Module, t: torch.Tensor) -> torch.dtype:
        if t.dtype in FP8_DTYPES:  # a table keeps 16 bits, because few of its rows are read
            is_table = isinstance(module, torch.nn.Embedding) and getattr(module, "layout_type", None) is None
            return torch.bfloat16 if is_table else torch.float32
        is_cast = t.dtype in WEIGHT_DTYPES and hasattr(module, "comfy_cast_weights")
        return chosen if chosen and is_cast else t.dtype

    return _move_part(source, "CLIP", "cond_stage_model", choose_dtype, loaders.LoadCLIP, inputs)


def _move_vae(source: Any, inputs: Inputs) -> Any:
    if getattr(source, "first_stage_model", True) is None:
        return source  # a checkpoint without a VAE, which ComfyUI reports when it is used
    stored: Any = getattr(source, "vae_dtype", None)
    dtype = _read_dtype(inputs) or stored

    def choose_dtype(module: torch.nn.Module, t: torch.Tensor) -> torch.dtype:
        return dtype if t.dtype in (stored, *FP8_DTYPES) else t.dtype

    vae = _move_part(source, "VAE", "first_stage_model", choose_dtype, loaders.LoadVAE, inputs)
    vae.device, vae.output_device, vae.vae_dtype = CPU, CPU, dtype
    if kernels := sys.modules.get("comfy.ldm.modules.diffusionmodules.model"):
        for kernel in (kernels.xformers_attention, kernels.normal_attention):  # they are chosen for ComfyUI's GPU
            _replace_attributes(vae.first_stage_model, "optimized_attention", kernel, kernels.pytorch_attention)
    return vae


def _move_part(source: Any, label: str, attribute: str, choose_dtype: ChooseDtype, loader: Any, inputs: Inputs) -> Any:
    """Returns a copy of a CLIP or a VAE. attribute names its module, and loader is distorch's for such a part."""
    _unload(getattr(source, "patcher", source), label)
    original = source.patcher.model
    if getattr(source, attribute, None) is not original:
        raise _refuse(label, f"its class {type(source).__name__} does not keep its model as {attribute}")
    copies, result = Copies(label), copy.copy(source)
    vars(result).update({name: copy.copy(value) for name, value in vars(source).items() if type(value) is dict})
    module = vars(result)[attribute] = copies.copy(source.patcher.model)
    deployment, _ = _deploy(source.patcher, copies, original, choose_dtype, loader.PART, loaders.placement(inputs))
    for name, method in vars(module).items():
        if entries.is_replaced(module, name):  # it starts no recording, and may have captured the original
            vars(module)[name] = copies.redirecting()(method)
    result.patcher = comfy.model_patcher.ModelPatcher(module, CPU, CPU, size=1)
    loader.connect(result, deployment)
    _copy_patches(source.patcher, result.patcher, copies)
    return result


def _read_dtype(inputs: Inputs) -> torch.dtype | None:
    return nodes.DTYPES[inputs.get("dtype", "default")]


def _refuse(label: str, reason: str) -> NeedsLocalModel:
    return NeedsLocalModel(f"{TITLE} cannot take this {label}, because {reason}; bypass the node for it")


def _unload(source: Any, label: str) -> None:
    """Takes the patches of an earlier prompt out of a patcher's modules. ComfyUI loads it again when it is used."""
    if not isinstance(source, comfy.model_patcher.ModelPatcher):
        raise _refuse(label, f"its class {type(source).__name__} has no ModelPatcher")
    loaded = comfy.model_management.current_loaded_models
    for i in reversed(range(len(loaded))):
        if getattr(loaded[i].model, "model", None) is source.model:
            loaded.pop(i).model_unload()
    source.unpatch_model(source.offload_device)


def _deploy(
    source: Any, copies: Copies, module: Any, choose_dtype: ChooseDtype, part: str, wanted: Inputs
) -> tuple[Deployment, WeightGuard]:
    """Uploads the weights of a module of a patcher. Returns the backend of its copy, and their guard."""

    def send(files: list[Any]) -> None:
        _check_patcher(source, copies.label)  # after the weights' classes, which explain more
        uploads.send(endpoint_state.cluster.client(), files)

    loading.install()
    guard = WeightGuard(copies.label, [getattr(source, name, ()) for name in BACKUPS])
    with guard.uploading(module, "" if module is source.model else "diffusion_model"):
        digest = copies.upload(module, choose_dtype, send)
    nodes_state.upload_generations.track(copies.label, guard)
    name = f"{digest[:NAME_DIGITS]}-{type(module).__name__}"
    deployment = loaders.create_deployment(part, {"id": "", "name": name}, wanted)
    deployment.surround = functools.partial(_surround_call, weakref.proxy(deployment), copies, guard)
    return deployment, guard


@contextlib.contextmanager
def _surround_call(deployment: Deployment, copies: Copies, guard: WeightGuard) -> Iterator[None]:
    with copies.redirecting():
        yield
    guard.check(is_last=deployment.sampling is None)


def _find_pack_classes(source: Any) -> list[type]:
    """Returns the classes of a patcher that are not ComfyUI's."""
    return [c for c in type(source).__mro__[:-1] if c.__module__ != comfy.model_patcher.__name__]


def _check_patcher(source: Any, label: str) -> None:
    for cls in _find_pack_classes(source):
        if source.is_dynamic() or "patch_weight_to_device" in vars(cls):
            raise _refuse(label, f"its patcher {cls.__name__} loads weights in its own way")
    if source.additional_models.get("multigpu"):
        raise _refuse(label, "it has copies on several local GPUs")


def _copy_patches(source: Any, result: Any, copies: Copies) -> None:
    """Gives a patcher of the cluster the patches of a local one, and the methods of a pack's patcher class."""
    if _find_pack_classes(source):
        result.__class__ = _combine_classes(result.__class__, source.__class__)
    state = {name: value for name, value in vars(source.clone()).items() if name not in MODULE_STATE}
    wrappers, objects = state.pop("wrappers"), state.pop("object_patches")
    result.attachments.update(state.pop("attachments"))
    vars(result).update(state)
    for kind, keyed in wrappers.items():
        for key, wrapper in ((key, wrapper) for key, listed in keyed.items() for wrapper in listed):
            result.add_wrapper_with_key(kind, key, wrapper)
    for name, value in objects.items():
        is_module = isinstance(value, torch.nn.Module) and (refuse.inside(name) or isinstance(result, PartPatcher))
        result.add_object_patch(name, copies.copy(value) if is_module else value)


@functools.cache
def _combine_classes(ours: type, theirs: type) -> type:
    return type(theirs.__name__, (ours, theirs), {})


def _replace_attributes(root: torch.nn.Module, name: str, old: Any, new: Any) -> None:
    for module in root.modules():
        if vars(module).get(name) is old:
            vars(module)[name] = new
