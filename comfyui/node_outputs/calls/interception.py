# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Passes the calls of ComfyUI's models to comfy_internals/host/call_cache.py, in ComfyUI and in a child."""

from __future__ import annotations

import importlib
import inspect

import nodes

from ...comfy_internals import boundary
from ...comfy_internals.host import call_cache
from .keys import Keys
from .tracking import Tracker

METHODS = {
    "comfy.clip_vision.ClipVisionModel": ("encode_image",),
    "comfy.samplers.CFGGuider": ("sample",),  # It is below comfy.sample.sample, which several packs replace.
    "comfy.sd.CLIP": ("encode_from_tokens",),
    "comfy.sd.VAE": ("decode", "decode_tiled", "encode", "encode_tiled"),
}
# These nodes load and call their models themselves.
NODE_CLASSES = ("HunyuanVideo15LatentUpscaleWithModel", "ImageUpscaleWithModel", "LTXVLatentUpsampler")


def install() -> Keys:
    """Call it before the other hooks of the executor are installed. It does nothing if the feature is off."""
    tracker = Tracker()
    if boundary.is_on(boundary.Feature.NODE_OUTPUTS):
        _intercept_methods()
        tracker.install()
    return Keys(tracker)


def _intercept_methods() -> None:
    for path, names in METHODS.items():
        module, _, class_name = path.rpartition(".")
        cls = getattr(importlib.import_module(module), class_name)
        for name in names:
            setattr(cls, name, call_cache.intercept(f"{class_name}.{name}", getattr(cls, name)))
    for name in NODE_CLASSES:
        node_class = nodes.NODE_CLASS_MAPPINGS.get(name)
        method = inspect.getattr_static(node_class, "execute", None)
        if isinstance(method, classmethod):
            node_class.execute = classmethod(call_cache.intercept(f"{name}.execute", method.__func__))
