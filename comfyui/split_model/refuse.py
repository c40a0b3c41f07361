# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Names what the hand-written graph of a model's family cannot compute, and what no form can.

A hand-written graph is the model's own forward, and would leave out every change of the model's inside. Such a change
is a reason to record the model. It is an error only if the cluster cannot run recorded graphs.
"""

from __future__ import annotations

from collections.abc import Collection

import comfy.model_sampling
from comfy.patcher_extension import WrappersMP

from ..comfy_internals.host import culprit, easycache, speed
from ..errors import ClusterError, NeedsLocalModel

WAY_OUT = "remove the node that adds it, or use a local MODEL"
WEIGHTS = "the weights of a distorch MODEL are on the cluster, so ComfyUI cannot merge, save or train them; use a local MODEL for that"
COPY = "a distorch MODEL cannot be copied for several GPUs or for training: its weights are on the cluster, which already splits them across its GPUs; remove the node that copies it, or use a local MODEL"

SOURCES = {
    "attn1_patch": "ToMe, HyperTile and similar",
    "attn1_output_patch": "IPAdapter, NAG and similar",
    "attn2_patch": "IPAdapter and similar",
    "double_block": "a ControlNet patch and similar",
    "dit": "SkipLayerGuidance, first-block caches and similar",
    "attn1": "PAG, SAG and similar",
    "attn2": "IPAdapter and similar",
}


# The ModelSampling classes of other families. Hand-written graphs are validated only for the timesteps of flow models.
SAMPLINGS = {
    "StableCascadeSampling": "Stable Cascade",
    "COSMOS_RFLOW": "Cosmos",
    "EDM": "Playground v2.5 and similar",
    "EPS": "Stable Diffusion 1.x, 2.x and SDXL",
}

# The keys of transformer_options that in_patches and in_options examine one by one.
EXAMINED_OPTIONS = (
    "patches",
    "patches_replace",
    "wrappers",
    "chunked_attention_override",
    speed.OVERRIDE,
    "stg_skip_self_attn",
    "rope_options",
)
# The keys that change no forward of a family with a hand-written graph. Every other key needs a recorded graph.
HARMLESS_OPTIONS = (
    # The sampler describes its call.
    "cond_or_uncond",
    "uuids",
    "sigmas",
    "sample_sigmas",
    "context_window",
    # Code around the model reads these, and it runs in ComfyUI.
    "callbacks",
    easycache.KEY,
    "ar_config",
    "ar_state",
    # These manage the memory of a local model.
    "prefetch_dynamic_vbars",
    "qwen_image21_cache",
    speed.IGNORED,
    speed.DTYPE,
)
# The types of wrappers that ComfyUI calls outside the diffusion model.
OUTER_WRAPPERS = ("outer_sample", "prepare_sampling", "sampler_sample", "predict_noise", "calc_cond_batch", "apply_model")


class Refusal(NeedsLocalModel):
    """A part of a workflow that the cluster cannot run. During a hand-written sampling, it starts a recorded one."""

    def __init__(self, found: list[str], obstacle: str = ""):
        self.found = list(dict.fromkeys(found))
        way_out = f"{obstacle}, or {WAY_OUT}" if obstacle else WAY_OUT
        super().__init__(f"distorch cannot run this on the cluster: {', '.join(self.found)}; {way_out}")


def refusal(found: list[str]) -> ClusterError:
    return Refusal(found)


def cause(e: Exception) -> BaseException | None:
    """Returns the ClusterError that errors.shown has converted, or the error itself if it is one."""
    return e if isinstance(e, ClusterError) else e.__context__


def weights_are_remote() -> ClusterError:
    return _naming_node(WEIGHTS)


def cannot_copy() -> ClusterError:
    return _naming_node(COPY)


def _naming_node(text: str) -> ClusterError:
    node = culprit.describe()
    return NeedsLocalModel(f"{text} ({node})" if node else text)


def check(found: list[str]):
    if found:
        raise refusal(found)


def patch(name: str) -> str:
    source = SOURCES.get(name)
    return f"the model patch {name}" + (f" ({source})" if source else "")


def replacement(name: str) -> str:
    source = SOURCES.get(name)
    return f"the replaced {name} blocks" + (f" ({source})" if source else "")


def attention(function) -> str:
    name = getattr(function, "__name__", type(function).__name__)
    return f"the attention override {name}, which is not a known dense attention kernel"


def sampling(obj) -> list[str]:
    """Names the ModelSampling of a family that has no hand-written graph."""
    for name, family in SAMPLINGS.items():
        if isinstance(obj, getattr(comfy.model_sampling, name, ())):
            return [f"the ModelSampling of {family}"]
    return []


def in_options(options: dict, inputs: Collection[str] = ()) -> list[str]:
    """Names the transformer_options that a hand-written graph would leave out. inputs are the keys that it reads.

    The other model_options need no check. They never reach the diffusion model, and ComfyUI's own sampler applies them.
    """
    found = in_patches(options)
    if rope(options.get("rope_options") or {}):
        found.append("changed rope positions (rope_options)")
    for kind, keyed in (options.get("wrappers") or {}).items():
        if kind not in (*OUTER_WRAPPERS, WrappersMP.DIFFUSION_MODEL) and not is_empty(keyed):
            found.append(f"a wrapper of the type {kind}")
    return found + [f"the option {key}" for key in find_unknown_options(options) if key not in inputs]


def find_unknown_options(options: dict) -> dict:
    """Returns the transformer_options that are set, and whose effect this pack does not know."""
    known = (*EXAMINED_OPTIONS, *HARMLESS_OPTIONS)
    return {key: value for key, value in options.items() if key not in known and not is_empty(value)}


def is_empty(value) -> bool:
    """Returns whether an option is unset. False and 0 are settings, because they may switch a part of the model off."""
    if isinstance(value, dict):
        return all(map(is_empty, value.values()))
    return value is None or (isinstance(value, (list, tuple, set, frozenset)) and not value)


def in_patches(options: dict) -> list[str]:
    """Names the transformer_options that add or replace code inside the model."""
    found = [patch(n) for n, v in (options.get("patches") or {}).items() if v]
    found += [replacement(n) for n, v in (options.get("patches_replace") or {}).items() if v]
    wrappers = options.get("wrappers") or {}
    for key, value in (wrappers.get(WrappersMP.DIFFUSION_MODEL) or {}).items():
        if value and key != easycache.KEY:
            found.append(f"the wrapper {key or 'without a name'} around the model (diffusion_model)")
    if options.get("chunked_attention_override"):
        found.append("block-sparse attention (Model Sparse Attention)")
    elif options.get(speed.OVERRIDE) and not speed.override_name(options[speed.OVERRIDE]):
        found.append(attention(options[speed.OVERRIDE]))
    if options.get("stg_skip_self_attn"):
        found.append("skipped self-attention (stg_skip_self_attn)")
    return found


def in_guidance(model_options: dict) -> list[str]:
    """Names the guidance functions that replace blocks for an extra forward, as PAG and skip-layer guidance do.

    They do so only in some steps, so their code is searched. One that is missed here restarts the sampling.
    """
    functions = [model_options.get("sampler_calc_cond_batch_function")]
    functions += [f for key in ("sampler_pre_cfg_function", "sampler_post_cfg_function") for f in model_options.get(key, ())]
    return [
        f"the guidance of {f.__qualname__.partition('.')[0]}"
        for f in functions
        if "set_model_options_patch_replace" in getattr(getattr(f, "__code__", None), "co_names", ())
    ]


def rope(options: dict) -> bool:
    return any(v not in (None, 1.0 if k.startswith("scale") else 0.0) for k, v in options.items())


def in_conditions(conditions: dict) -> list[str]:
    """What lists of conditions by name (positive, negative) bring."""
    found = []
    for c in [c for listed in conditions.values() for c in listed or []]:
        if c.get("control") is not None:
            found.append(f"ControlNet ({type(c['control']).__name__})")
        found += [hook(h) for h in list_hooks(c) if not is_weight_hook(h)]
        if c.get("gligen") is not None:
            found.append("GLIGEN")
    return found


def hook(h) -> str:
    kind = getattr(h, "hook_type", None)
    return f"the hook {type(h).__name__}" + (f" ({getattr(kind, 'value', kind)})" if kind else "")


def list_hooks(condition: dict) -> list:
    return getattr(condition.get("hooks"), "hooks", None) or []


def is_weight_hook(h) -> bool:
    return getattr(getattr(h, "hook_type", None), "value", "") == "weight"


def in_patcher(patcher) -> list[str]:
    """Names the changes that a ModelPatcher itself carries."""
    found = [f"the weight wrapper of {n}" for n in patcher.weight_wrapper_patches]
    found += [f"the replaced object {n}" for n in patcher.object_patches if inside(n)]
    found += sampling(patcher.object_patches.get("model_sampling"))
    found += [f"the injection {n}" for n, v in patcher.injections.items() if v and n not in patcher.distorch_injected]
    if patcher.hook_patches:
        found += patcher.find_hook_loras().reasons
    return found + patcher.find_weight_reasons()


def inside(name: str) -> bool:
    """Whether an object's name is in the model that the cluster runs."""
    return name == "diffusion_model" or name.startswith("diffusion_model.")
