# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The node classes that exist only in a child process. Most replace the nodes that only ComfyUI runs."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import comfy.model_management
import folder_paths

from ..hardware import memory

MAX_OUTPUTS = 64  # A node has at most so many outputs.
MODEL_FOLDERS = ("checkpoints", "diffusion_models")
READ_BYTES = 4 << 20


def make_input_node(find_outputs: Callable[[str], list[Any]]) -> type:
    """Returns a node class. find_outputs takes the digest of the outputs' content."""

    class Input:
        """Returns the outputs that the parent computed for a node, or fails if it sent none."""

        RETURN_TYPES = ("*",) * MAX_OUTPUTS
        OUTPUT_IS_LIST = (True,) * MAX_OUTPUTS
        FUNCTION = "get"

        @classmethod
        def INPUT_TYPES(cls) -> dict[str, Any]:
            return {"required": {}, "optional": {"digest": ("STRING", {}), "reason": ("STRING", {})}}

        def get(self, digest: str = "", reason: str = "") -> tuple[Any, ...]:
            if not digest:
                raise RuntimeError(reason)
            return tuple(find_outputs(digest))

    return Input


def make_partner_node(serve_steps: Callable[[], Any]) -> type:
    class Partner:
        """Receives the models of one of ComfyUI's samplers, and computes parts of its steps until it is cancelled."""

        RETURN_TYPES = ()
        INPUT_IS_LIST = True
        FUNCTION = "serve"

        @classmethod
        def INPUT_TYPES(cls) -> dict[str, Any]:
            return {"required": {}}

        def serve(self, **models: Any) -> Any:
            return serve_steps()

    return Partner


class Preload:
    """Loads a model as a sampler would. Dynamic VRAM reads weights only in a forward, so it gets the file cached."""

    RETURN_TYPES = ()
    FUNCTION = "load"

    @classmethod
    def INPUT_TYPES(cls) -> dict[str, Any]:
        return {"required": {"model": ("MODEL",), "name": ("STRING", {})}}

    def load(self, model: Any, name: str) -> tuple[()]:
        comfy.model_management.load_models_gpu([model])
        paths = (folder_paths.get_full_path(kind, name) for kind in MODEL_FOLDERS)
        path = next(filter(None, paths), None) if memory.has_dynamic_vram() else None
        if path is not None and os.path.getsize(path) < memory.measure_available_ram() - memory.SPARE_RAM_BYTES:
            buffer = bytearray(READ_BYTES)
            with open(path, "rb", buffering=0) as file:
                while file.readinto(buffer):
                    comfy.model_management.throw_exception_if_processing_interrupted()
        return ()
