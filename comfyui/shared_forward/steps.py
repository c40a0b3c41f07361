# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The parts of a shared step that ComfyUI and a child have in common. docs/design/routes.md has the rules."""

from __future__ import annotations

import os
import sys
import types
from collections.abc import Callable
from typing import Any, NamedTuple, TypedDict

import torch

from ..comfy_internals.host import speed
from ..comfy_internals.host.call_cache import Call
from ..node_outputs.calls import keys, model_state, surroundings
from ..node_outputs.variables.usage import Usage
from .exchange import Address

OPTIONS = ("model_options", "transformer_options")
# These options run outside the model call. So do all that begin with "sampler_", except for the next one.
OUTER_OPTIONS = ("denoise_mask_function", "disable_cfg1_optimization")
MODEL_CALL_OPTION = "sampler_calc_cond_batch_function"
CODE_ATTRIBUTES = ("wrappers", "callbacks", "injections", "object_patches", "weight_wrapper_patches")  # Of a patcher.
INDEPENDENT_PATHS = (
    (*OPTIONS, speed.OVERRIDE),
    (*OPTIONS, speed.IGNORED),
    ("object_patches", "model_sampling"),
    ("object_patches", "manual_cast_dtype"),
)
OUTER_WRAPPERS = ("wrappers", "predict_noise")  # They run around the guidance, as the options above do.
FREEU_FILE = "nodes_freelunch.py"
BATCH_DEPENDENT_MODELS = ("Hunyuan3Dv2_1",)  # It swaps the halves of its batch.
CODE_IN_CONDITIONS = ("hooks", "gligen")

# It takes the arguments of KSAMPLER.sample: the guider, the sigmas, extra_args, and further ones.
Sample = Callable[..., torch.Tensor]


class Greeting(TypedDict):
    """A child's first message about a sampling. ComfyUI compares it with its own sampling."""

    key: str
    runtime: str  # See describe_runtime.
    surroundings: surroundings.Description
    rounded: dict[str, list[torch.Tensor]]


class Invitation(TypedDict):
    """It precedes the steps that are divided by tokens. The child opens the exchange, and sends an empty Answer."""

    address: Address
    rank: int
    shares: list[int]


class Rows(TypedDict):
    """The arguments of one call of calc_cond_batch. The child replies with an Answer."""

    conditions: list[str | None]  # Their names in the guider.
    x: torch.Tensor
    timestep: torch.Tensor


class TokenStep(Rows):
    """A call that all members make. Its Answer has no outputs, because ComfyUI has gathered them."""

    free_bytes: int  # See Member.dividing.
    block_kinds: list[int]  # They are empty unless this step has the block check.


class Observed(TypedDict):
    """The variables, the code and the packs' files of a child's first model call."""

    variables: Usage
    code: dict[str, str]  # See ReplacedCode.describe.
    unused_code: list[str]  # See UnusedCode.list_unused.
    files: dict[str, tuple[int, ...]]  # Only a guest has any. See UsedFiles.read_fingerprints.


class Answer(TypedDict):
    outputs: list[torch.Tensor]  # One for each named condition.
    observed: Observed | None  # Only the answer to the first step has it.


class _Sampler(NamedTuple):
    sample: Sample


def describe_runtime() -> str:
    """Two GPUs of one model round alike only if this is equal too."""
    return f"PyTorch {torch.__version__} with CUDA {torch.version.cuda} on {sys.platform}"


def replace_sampler(call: Call, sample: Sample) -> Call:
    """Returns a sampling whose guider prepares its model and conditions as usual, and then calls sample."""
    arguments = keys.bind(call)
    arguments.arguments["sampler"] = _Sampler(sample)
    return call._replace(args=arguments.args, kwargs=arguments.kwargs)


def find_obstacle(guider: Any) -> str:
    """Names a patch, wrapper or hook inside the model call, which may couple rows or keep state. Returns "" if none."""
    patcher = guider.model_patcher
    for cls in type(patcher.model).__mro__:
        if cls.__name__ in BATCH_DEPENDENT_MODELS:
            return f"the model {cls.__name__}"
    state = {name: vars(patcher).get(name) or {} for name in CODE_ATTRIBUTES}
    state["model_options"] = getattr(guider, "model_options", patcher.model_options)
    if found := {path: value for path, value in model_state.flatten(state).items() if not _is_independent(path, value)}:
        source = next(filter(None, map(_name_source, found.values())), "")
        names = (str(name) for name in next(iter(found)) if name not in OPTIONS)
        return f"a patch from {source}" if source else f"the model's {' '.join(names)}"
    conditions = (each for listed in guider.original_conds.values() for each in listed if isinstance(each, dict))
    return next((f"a conditioning's {name}" for each in conditions for name in CODE_IN_CONDITIONS if name in each), "")


def _name_source(patch: Any) -> str:
    """Returns the node pack or the file of ComfyUI that defines a function, or "" for another value."""
    code = getattr(patch[0] if isinstance(patch, list) else patch, "__code__", None)
    path = code.co_filename.replace("\\", "/") if isinstance(code, types.CodeType) else ""
    _, is_in_pack, inner = path.rpartition("/custom_nodes/")
    return inner.split("/")[0] if is_in_pack else os.path.basename(path) and f"ComfyUI's {os.path.basename(path)}"


def _is_independent(path: model_state.Path, value: Any) -> bool:
    if path[0] == OPTIONS[0] and path[1] != OPTIONS[1]:
        return path[1] in OUTER_OPTIONS or str(path[1]).startswith("sampler_") and path[1] != MODEL_CALL_OPTION
    if path == (*OPTIONS, "patches", "output_block_patch"):
        codes = (getattr(patch, "__code__", None) for patch in value)
        return all(code is not None and os.path.basename(code.co_filename) == FREEU_FILE for code in codes)
    return path in INDEPENDENT_PATHS or path[:2] == OUTER_WRAPPERS


def identify_options(model_options: dict[str, Any]) -> Any:
    """Returns something that stays equal until a sampler changes an option that the model call sees."""
    state = model_state.flatten({"model_options": model_options})
    inner = (item for item in state.items() if item[0][1] == OPTIONS[1] or not _is_independent(*item))
    return {path: model_state.identify(value) for path, value in inner}
