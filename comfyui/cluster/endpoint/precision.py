# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The loaders' precision setting, and the parts of a deployment's spec that a workflow's nodes choose."""

from __future__ import annotations

import sys
from typing import Any

from ...comfy_internals.host import speed
from ...errors import ClusterError

COMFYUI, EXACT, FASTEST = "comfyui", "exact", "fastest"
FIELDS = ("precision", "kernels")  # of a spec
PRODUCT_ROLES = ("int8", "fp8", "mxfp8", "nvfp4")
SLOW_NOTE = "precision exact "  # begins the coordinator's note that ComfyUI's kernels would be much faster

Spec = dict[str, Any]


def inputs() -> dict[str, Any]:
    """Returns the loaders' optional inputs.

    The default applies to nodes that are added in the page. A prompt without the input gets exact, and so does a saved
    workflow: see web/distorch.js.
    """
    precision = (
        "comfyui computes as ComfyUI would for this file on each GPU. exact uses plain arithmetic. "
        "fastest uses every kernel that passed its trial. An existing deployment keeps its own precision."
    )
    kernels = "Overrides the precision for single kernels. For example, fp8=fastest does what fp8_e4m3fn_fast does."
    return {
        "precision": ([COMFYUI, EXACT, FASTEST], {"default": COMFYUI, "tooltip": precision}),
        "kernels": ("STRING", {"default": "", "advanced": True, "tooltip": kernels}),
    }


def spec_of(precision: str, kernels: str) -> Spec:
    """Returns the fields of a spec for a loader's inputs. It omits defaults."""
    if precision not in (COMFYUI, EXACT, FASTEST):
        raise ClusterError(f"precision {precision!r} is unknown; use comfyui, exact or fastest", "bad_request")
    fields = {"precision": "" if precision == EXACT else precision, "kernels": kernels.strip()}
    return {name: value for name, value in fields.items() if value}


def _asks_for_fp8_products() -> bool:
    """Returns whether ComfyUI was started with --fast fp8_matrix_mult."""
    args = getattr(sys.modules.get("comfy.cli_args"), "args", None)
    return any(getattr(feature, "value", "") == "fp8_matrix_mult" for feature in getattr(args, "fast", None) or ())


def with_choices(loader: Spec, options: dict[str, Any]) -> Spec:
    """Returns a loader's spec with the kernels and the dtype that a MODEL's transformer_options choose.

    The loader's own inputs win. ComfyUI's command-line switches are not part of a workflow, so they count only with the
    precision comfyui. A kernel is asked for as "fastest", so a GPU without it still takes part.
    """
    spec, roles = dict(loader), {}
    like_comfyui = loader.get("precision") == COMFYUI
    attention = speed.node_attention(options) or (speed.default_attention() if like_comfyui else None)
    if attention in speed.QUANTISED_ATTENTION:
        roles["attention"] = "fastest"
    elif speed.node_attention(options) and "precision" in loader:  # in ComfyUI, a node overrides the file's preference
        roles["attention"] = "reference"
    if like_comfyui and _asks_for_fp8_products():
        roles["fp8"] = "fastest"
    if dtype := options.get(speed.DTYPE):
        if dtype in speed.PORTABLE_DTYPES:
            spec.setdefault("dtype", dtype)
        if "precision" in loader:  # ComfyUI then dequantises every layer
            roles.update(dict.fromkeys(PRODUCT_ROLES, "reference"))
    own = [item for item in loader.get("kernels", "").split(",") if item]
    forced = {item.partition("=")[0].strip() for item in own}
    if items := own + [f"{role}={name}" for role, name in roles.items() if role not in forced]:
        spec["kernels"] = ",".join(items)
    return spec


def slow_notices(deployment: Spec, is_owned: bool) -> list[str]:
    """Returns the line that says that a deployment would be much faster with the precision comfyui, if it would."""
    fix = "set precision to comfyui in the loader" if is_owned else "deploy it again with --precision comfyui"
    return [f"{note}; {fix}" for note in deployment.get("notes") or [] if note.startswith(SLOW_NOTE)]
