# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Recognises the classes of ComfyUI that a guest must not run, although they may have no side effects."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

ACCEPTED_OUTPUT_NODES = frozenset({"PreviewAny"})  # It only returns a text, which templates pass to their encoders.
# These run a text as code. A format string can read any attribute, and so all of Python's objects.
CODE_CLASSES = frozenset({"ComfyMathExpression", "GLSLShader", "StringFormat", "TorchCompileModel"})
CODE_MODULES = frozenset({"nodes_glsl.py", "nodes_math.py", "nodes_torch_compile.py"})  # Their new classes may too.
FONT_CLASSES = frozenset({"DrawBBoxes"})  # It searches its PC for a font, which its schema does not show.
TRAINING_CATEGORIES = frozenset({"training", "dataset"})
# The name of an input that chooses something other than a model file. Those have names such as ckpt_name.
LOCATION_INPUT = re.compile(r"(\w+_)?(config|dir|directory|file|filename|folder|font|path|url)s?(_name)?")
UPLOADED_TYPES = ("AUDIO_RECORD", "LOAD_3D", "WEBCAM")  # The page stores a file, and the input has its name.


def is_denied(name: str, cls: Any, module: str) -> bool:
    """module is the name of the class's source file."""
    if name in CODE_CLASSES | FONT_CLASSES or module in CODE_MODULES:
        return True
    if not TRAINING_CATEGORIES.isdisjoint(str(getattr(cls, "CATEGORY", "")).split("/")):
        return True
    try:
        return any(_is_location(*declared) for declared in _list_inputs(cls.INPUT_TYPES()))
    except Exception:  # A schema may list a folder that this process cannot read.
        return True


def _list_inputs(schema: Mapping[str, Any]) -> Iterator[tuple[str, Any, Mapping[str, Any]]]:
    """Yields each input's name, type and options, including the inputs that an option of a menu adds."""
    for group in ("required", "optional"):
        for name, (kind, *rest) in (schema.get(group) or {}).items():
            options = rest[0] if rest else {}
            yield name, kind, options
            for choice in options.get("options") or ():
                if isinstance(choice, dict):
                    yield from _list_inputs(choice.get("inputs") or {})


def _is_location(name: str, kind: Any, options: Mapping[str, Any]) -> bool:
    has_upload = any(option.endswith("_upload") and value for option, value in options.items())
    return bool(LOCATION_INPUT.fullmatch(name.lower())) or has_upload or str(kind) in UPLOADED_TYPES
