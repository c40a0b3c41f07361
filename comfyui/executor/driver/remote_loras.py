# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Lets ComfyUI's LoRA loaders read a file that only another PC has. Its tensors are downloaded into RAM."""

from __future__ import annotations

import contextvars
import functools
from typing import Any

import execution
import nodes

from ...cluster.endpoint import state as endpoint_state
from ...comfy_internals import boundary
from ...errors import shown
from ...nodes.nodes import wait_for_files
from ...prompts import moves
from ...split_model.recording import headers
from ...split_model.recording.overrides import override

_IS_LOADING = contextvars.ContextVar("distorch_remote_lora", default=False)  # No other node may get such a path.


class _Path(str):
    """Stands for a local path. It has the file's id, because a loader keeps the tensors of its latest path."""

    name: str


def install() -> None:
    """Call it before the hooks that run nodes outside their turn."""
    original = execution.get_output_data

    @functools.wraps(original)
    async def get_output_data(
        prompt_id: str, unique_id: str, obj: Any, input_data_all: Any, *args: Any, **kwargs: Any
    ) -> Any:
        is_loader = any(type(obj) is nodes.NODE_CLASS_MAPPINGS.get(name) for name in moves.LORA_LOADERS)
        is_loading = is_loader and any(map(_is_remote, input_data_all.get(moves.LORA_INPUT, ())))
        if is_loading:
            _override_files()
        token = _IS_LOADING.set(is_loading)
        try:
            return await original(prompt_id, unique_id, obj, input_data_all, *args, **kwargs)
        finally:
            _IS_LOADING.reset(token)

    execution.get_output_data = get_output_data


def _is_remote(name: Any) -> bool:
    return isinstance(name, str) and bool(endpoint_state.remote_files.find_holders(moves.LORA_FOLDER, name))


@functools.cache
@shown
def _override_files() -> None:
    boundary.require(boundary.Feature.RECORDING)
    override("folder_paths", "get_full_path_or_raise", _IS_LOADING.get, _find_path)
    override("comfy.utils", "load_torch_file", _IS_LOADING.get, _read_file)


def _fetch_header(name: str) -> headers.File:
    return headers.path(endpoint_state.cluster, moves.LORA_FOLDER, name)


@shown
def _find_path(original: Any, folder_name: str, filename: str) -> Any:
    if folder_name != moves.LORA_FOLDER or not _is_remote(filename):
        return original(folder_name, filename)
    file = wait_for_files(lambda: _fetch_header(filename), [filename])
    path = _Path(f"{file.id}/{file}")
    path.name = filename
    return path


@shown
def _read_file(original: Any, ckpt: str, *args: Any, **kwargs: Any) -> Any:
    if not isinstance(ckpt, _Path):
        return original(ckpt, *args, **kwargs)

    def download() -> Any:
        file = _fetch_header(ckpt.name)
        tensors = headers.download_tensors(endpoint_state.cluster, file)
        return (tensors, file.header.get("metadata") or None) if kwargs.get("return_metadata") else tensors

    return wait_for_files(download, [ckpt.name])
