# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Ends a comparison: the coordinator judges both renderings, and their frames are saved for ComfyUI's page."""

from __future__ import annotations

import json
import os
import uuid
from collections.abc import Iterable
from typing import Any

import comfy.model_management
import folder_paths
import torch
from PIL import Image

from .. import wire
from ..cluster.cluster import seconds
from ..cluster.endpoint import state as endpoint_state
from ..errors import ClusterError, shown
from . import CATEGORY
from . import state as nodes_state
from .quality_prompt import EXACT, METHOD, timer_key

MAX_FRAMES = 8  # that the coordinator measures
MAX_BYTES = 64 << 20  # of these frames, unless a single one is larger
TIMEOUT_SECONDS = 120

Frames = list[torch.Tensor]  # each uint8 [height, width, 3]


class CompareRenderings:
    DESCRIPTION = 'Compares two renderings of a prompt. The command "Compare with the exact image" adds it.'
    CATEGORY, FUNCTION, RETURN_TYPES = CATEGORY, "compare", ()
    OUTPUT_NODE = DEV_ONLY = INPUT_IS_LIST = True

    @classmethod
    def INPUT_TYPES(cls) -> dict[str, Any]:
        kinds = {EXACT: "IMAGE", METHOD: "IMAGE", "key": "STRING", "name": "STRING"}
        kinds.update(state_bits="INT", parallel_steps="BOOLEAN")
        return {"required": {name: (kind, {}) for name, kind in kinds.items()}}

    @shown
    def compare(self, key: list[str], name: list[str], **inputs: list[Any]) -> dict[str, Any]:
        times = {
            side: nodes_state.sampling_times.take_seconds(timer_key(key[0], side)) for side in (EXACT, METHOD)
        }
        if not all(times.values()):
            raise ClusterError("cannot compare: no sampling was timed; use one of ComfyUI's sampler nodes")
        exact, method = (_to_finite_frames(inputs[side], side) for side in (EXACT, METHOD))
        if len(exact) != len(method) or len({frame.shape for frame in exact + method}) != 1:
            raise ClusterError("cannot compare: the images differ in size or number; make the workflow give one size")
        rendering = {setting: inputs[setting][0] for setting in ("state_bits", "parallel_steps")}
        rendering.update(exact_seconds=times[EXACT], method_seconds=times[METHOD], frames=len(exact))
        chosen = choose_frames(exact, method)
        report = _request_report(name[0], rendering, chosen, {EXACT: exact, METHOD: method})
        gain, worst = report["difference_gain"], chosen[report["worst"]]
        differences = subtract_frames(exact, method, gain)
        files = {
            f"Exact: {seconds(times[EXACT])}": save_frames(exact),
            f"With {report['method']}: {seconds(times[METHOD])}": save_frames(method),
            f"Difference × {gain}": save_frames(differences),
        }
        result = {field: report[field] for field in ("headline", "visibility", "thresholds")}
        result.update(worst=worst, sides=[{"caption": caption, "frames": frames} for caption, frames in files.items()])
        return {"ui": {"images": [frames[worst] for frames in files.values()], "distorch_comparison": [result]}}


def _to_finite_frames(batches: list[torch.Tensor], side: str) -> Frames:
    if not all(batch.isfinite().all() for batch in batches):
        which = "the exact image" if side == EXACT else "the image with the method"
        raise ClusterError(f"cannot compare: {which} has NaN or infinite values; try the loader's dtype bf16")
    return to_frames(batches)


def to_frames(batches: list[torch.Tensor]) -> Frames:
    """Returns the pixels that Save Image would write."""
    return [
        (frame[..., :3].cpu().float() * 255).clamp(0, 255).byte().expand(-1, -1, 3)
        for batch in batches
        for frame in batch
    ]


def subtract_frames(first: Frames, second: Frames, gain: int) -> Iterable[torch.Tensor]:
    return (((a.int() - b).abs() * gain).clamp(max=255).byte() for a, b in zip(first, second))


def choose_frames(exact: Frames, method: Frames) -> list[int]:
    """Returns the index of the frame with the largest squared error in each of a few equal parts of a video."""
    errors = torch.stack([(a.float() - b).square().sum() for a, b in zip(exact, method)])
    parts = max(1, min(MAX_FRAMES, len(exact), MAX_BYTES // (2 * exact[0].numel())))
    return [int(part[errors[part].argmax()]) for part in torch.arange(len(exact)).tensor_split(parts)]


def _request_report(model: str, rendering: dict[str, Any], chosen: list[int], sides: dict[str, Frames]) -> Any:
    tensors = {side: torch.stack([frames[i].permute(2, 0, 1) for i in chosen]) for side, frames in sides.items()}
    metadata = {"model": model, "rendering": json.dumps(rendering), "numbers": json.dumps([i + 1 for i in chosen])}
    body, headers = wire.pack(tensors, metadata), {"Content-Type": "application/octet-stream"}

    def post() -> Any:
        return endpoint_state.cluster.client().call("POST", "/v1/quality", body, headers, TIMEOUT_SECONDS)

    return json.loads(endpoint_state.waiter.retry(post, endpoint_state.cluster.client, needs_pc=lambda _: False))


def save_frames(frames: Iterable[torch.Tensor]) -> list[dict[str, str]]:
    """Writes PNG files to ComfyUI's temporary folder, and returns their parameters for its route /view."""
    folder, prefix, saved = folder_paths.get_temp_directory(), f"distorch_{uuid.uuid4().hex[:12]}", []
    os.makedirs(folder, exist_ok=True)
    for number, frame in enumerate(frames, 1):
        comfy.model_management.throw_exception_if_processing_interrupted()
        name = f"{prefix}_{number:05}.png"
        Image.fromarray(frame.contiguous().numpy()).save(os.path.join(folder, name), compress_level=1)
        saved.append({"filename": name, "subfolder": "", "type": "temp"})
    return saved
