# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Carries the "ui" part of a node's result from a child to ComfyUI: preview images, texts and numbers.

An image travels as pixels, without its name. ComfyUI's own Preview Image node then writes it, so no other process
chooses a path, a format or the metadata of a file on this PC.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Iterator, Mapping
from typing import Any, TypedDict

import folder_paths
import nodes
import numpy as np
import torch
from PIL import Image

PREVIEW_CLASS = "PreviewImage"
SCALAR_TYPES = (bool, int, float, str)
FILE_FIELDS = {"filename", "subfolder", "type"}  # ComfyUI's page finds an image by them.
MAX_IMAGES = 4096  # Of one node. Each becomes a file.
MAX_IMAGE_VALUES = 1 << 28  # Writing an image takes several copies of it in float32.
MAX_TOTAL_VALUES = 1 << 30
MAX_TEXT_CHARACTERS = 1 << 20
MAX_NUMBER = 1 << 64


class Preview(TypedDict):
    pixels: torch.Tensor  # uint8, with the shape (height, width, 3 or 4).
    has_prompt: bool  # The node has stored the prompt in its file.


Shown = dict[str, list[Preview | bool | int | float | str]]  # By the keys of "ui".


def pack(ui: Mapping[str, list[Any]], written: Collection[str], kept: Any) -> Shown | None:
    """Reads and deletes the previews that a node shows. Returns None if ComfyUI must run that node itself.

    written has the files that the node has written. kept has its other results, which must not name a preview,
    because ComfyUI's file gets another name.
    """
    entries = [entry for listed in ui.values() for entry in listed if type(entry) not in SCALAR_TYPES]
    paths = list(map(_find_preview, entries))
    try:
        has_other_file = any(os.path.exists(path) and os.path.realpath(path) not in paths for path in written)
        if has_other_file or not all(paths) or len(paths) > MAX_IMAGES:
            return None
        scalars = [entry for listed in ui.values() for entry in listed if type(entry) in SCALAR_TYPES]
        if paths and any(os.path.basename(path) in text for text in _list_texts([scalars, kept]) for path in paths):
            return None
        previews = map(_read_preview, paths)
        return {key: [each if type(each) in SCALAR_TYPES else next(previews) for each in ui[key]] for key in ui}
    except (OSError, ValueError):  # A file is no still image.
        return None
    finally:
        for path in filter(None, paths):
            with contextlib.suppress(OSError):
                os.remove(path)


def unpack(shown: Shown, prompt: Mapping[str, Any], extra_pnginfo: Any) -> dict[str, list[Any]]:
    """Writes the previews into ComfyUI's temp folder, and returns the node's "ui". Another PC may send any values."""
    previews: list[Any] = [entry for listed in shown.values() for entry in listed if type(entry) not in SCALAR_TYPES]
    has_valid_keys = all(type(key) is str and type(listed) is list for key, listed in shown.items())
    if not has_valid_keys or len(previews) > MAX_IMAGES or not all(map(_is_preview, previews)):
        raise ValueError("it shows something other than images, texts and numbers")
    if not _is_within_limits(shown):
        raise ValueError("it shows more than 1 GiB of images or 1 MiB of text, or a number that is not finite")
    files = _write_previews(previews, prompt, extra_pnginfo)
    return {key: [each if type(each) in SCALAR_TYPES else next(files) for each in shown[key]] for key in shown}


def _find_preview(entry: Any) -> str:
    """Returns the real path of an entry that names a file in the temp folder, and otherwise ""."""
    is_file = isinstance(entry, dict) and entry.keys() == FILE_FIELDS  # Nodes with a schema use a subclass.
    if not is_file or not all(isinstance(each, str) for each in entry.values()) or entry["type"] != "temp":
        return ""
    folder = os.path.join(os.path.realpath(folder_paths.get_temp_directory()), "")
    path: str = os.path.realpath(os.path.join(folder, entry["subfolder"], entry["filename"]))
    return path if path.startswith(folder) else ""


def _read_preview(path: str) -> Preview:
    with Image.open(path, formats=["PNG"]) as image:
        if image.mode not in ("RGB", "RGBA") or getattr(image, "is_animated", False):
            raise ValueError(f"{path} is no still colour image")
        return {"pixels": torch.from_numpy(np.array(image)), "has_prompt": "prompt" in image.info}


def _list_texts(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list | tuple):
        for inner in value.items() if isinstance(value, dict) else value:
            yield from _list_texts(inner)


def _is_preview(entry: Any) -> bool:
    if type(entry) is not dict or entry.keys() != Preview.__annotations__.keys():
        return False
    pixels = entry["pixels"]
    has_bytes = isinstance(pixels, torch.Tensor) and pixels.dtype == torch.uint8 and pixels.numel() > 0
    return has_bytes and pixels.shape[2:] in ((3,), (4,))


def _is_within_limits(shown: Shown) -> bool:
    entries = [entry for listed in shown.values() for entry in listed]
    sizes = [entry["pixels"].numel() for entry in entries if isinstance(entry, dict)]
    characters = sum(len(entry) for entry in (*shown, *entries) if isinstance(entry, str))
    has_valid_numbers = all(abs(entry) < MAX_NUMBER for entry in entries if isinstance(entry, int | float))
    has_small_images = max(sizes, default=0) <= MAX_IMAGE_VALUES and sum(sizes) <= MAX_TOTAL_VALUES
    return has_valid_numbers and has_small_images and characters <= MAX_TEXT_CHARACTERS


def _write_previews(previews: list[Preview], prompt: Mapping[str, Any], extra_pnginfo: Any) -> Iterator[Any]:
    """Yields the entry of each file."""
    node = nodes.NODE_CLASS_MAPPINGS[PREVIEW_CLASS]()
    for preview in previews:
        images = (preview["pixels"][None] + 0.25) / 255  # Truncating and rounding both restore the levels.
        hidden = {"prompt": prompt, "extra_pnginfo": extra_pnginfo} if preview["has_prompt"] is True else {}
        yield from getattr(node, node.FUNCTION)(images=images, **hidden)["ui"]["images"]
