# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""One row of the table, and its comparison with a signature. It needs only the standard library."""

from __future__ import annotations

import enum
import re
from typing import NamedTuple

Version = tuple[int, ...]

SWITCH_MINIMUM = (0, 48)  # The oldest ComfyUI with the executor that workers/running/adapter.py knows.

_DECLARATION = re.compile(r"(async )?(\.?)(\w+)(\(.*\))?(?: since ([\d.]+))?( optional)?")


class Feature(enum.Enum):
    """A part of the pack that a mismatch turns off. The value is its name for users."""

    PACK = "the node pack"
    SINGLE_NODES = "some of distorch's nodes"  # They stay on, because each name matters to only a few workflows.
    MODELS = "loading models on the cluster"
    RECORDING = "running recorded models, patches, text encoders and VAEs on the cluster"
    RUN_ON_CLUSTER = "the node Run on the cluster (distorch)"
    SPLIT_STEPS = "splitting and overlapping sampling steps"
    REUSE = "reusing recorded blocks"
    FAST_DISPATCH = "the faster recording of operations"
    DIRTY_FLAGS = "recognising unchanged weights without reading them"
    COMPILED_MODELS = "recognising compiled models"
    TILES = "sending tiles, batches and lists ahead"
    LISTS = "sending the items of a list ahead"
    WINDOWS = "sending context windows ahead"
    LOOKAHEAD = "sampling queued prompts ahead"
    NODE_OUTPUTS = "taking finished nodes from other GPUs"
    BUFFER_RELEASE = "freeing ComfyUI's GPU buffers after a node that ran ahead of its turn"
    NODE_TEXTS = "showing messages below the running node"
    BORROWING = "borrowing GPU memory from the agent"
    INTERRUPT = "reacting to Cancel without a delay"
    CFG_SPLIT = "passing a MODEL of the cluster through MultiGPU CFG Split"
    UNLOAD = "passing Unload Models on to the cluster"
    INPUT_COPIES = "deleting a farm's unused copies of input files"
    PROMPT_HANDLERS = "running prompt handlers when a farm accepts a prompt"


SWITCH_FEATURES = (Feature.LOOKAHEAD, Feature.NODE_OUTPUTS, Feature.BUFFER_RELEASE)


class Use(enum.Enum):
    REPLACED = enum.auto()  # in its module or class, for the whole process
    OVERRIDDEN = enum.auto()  # in a subclass, or on single objects
    READ = enum.auto()  # or called


class Entry(NamedTuple):
    feature: Feature
    use: Use
    reason: str
    module: str
    path: tuple[str, ...]  # of attributes, from the module
    signature: str  # such as "async (a, b=, ...)". It is "" for a value or a built-in function.
    is_attribute: bool  # of instances, so that only the module's source shows it
    since: Version
    is_optional: bool

    @property
    def name(self) -> str:
        return ".".join((self.module, *self.path))

    @property
    def package(self) -> str:
        return self.module.partition(".")[0]

    def applies_to(self, version: Version) -> bool:
        """Returns False for the switch's names in a ComfyUI that is too old for it."""
        return self.package == "torch" or self.feature not in SWITCH_FEATURES or version >= SWITCH_MINIMUM

    def is_expected(self, version: Version) -> bool:
        """Returns whether a version must have the name. It is PyTorch's for its names, and otherwise ComfyUI's."""
        return self.applies_to(version) and version >= self.since and not self.is_optional

    def compare(self, found: str | None) -> str:
        """Describes a mismatch, or returns "".

        found is a signature, "" if that is unknown, or None for a missing name.
        """
        if found is None:
            return f"{self.name} is missing"
        if found and self.signature and not _is_compatible(self.signature, found):
            return f"{self.name} takes {found} instead of {self.signature}"
        return ""


def declare(feature: Feature, use: Use, reason: str, owner: str, *declarations: str) -> list[Entry]:
    """Returns the entries of one owner, which is "module" or "module:Class". table.py describes the declarations."""
    module, _, inner = owner.partition(":")
    entries = []
    for declaration in declarations:
        match = _DECLARATION.fullmatch(declaration)
        if match is None:
            raise ValueError(f"the declaration {declaration!r} of {owner} is invalid: see the top of table.py")
        prefix, dot, name, parameters, since, optional = match.groups("")
        path, versions = (*filter(None, inner.split(".")), name), (parse_version(since), bool(optional))
        entries.append(Entry(feature, use, reason, module, path, prefix + parameters, bool(dot), *versions))
    return entries


def parse_version(text: object) -> Version:
    return tuple(int(number) for number in re.findall(r"\d+", str(text))[:3])


def format_signature(parameters: list[str], is_async: bool) -> str:
    """Returns a signature without self. An optional parameter is "name=", and a variadic one is "*name"."""
    return f"{'async ' * is_async}({', '.join(p for p in parameters if p not in ('self', 'cls'))})"


def list_parameters(signature: str) -> list[str]:
    return re.findall(r"[\w*=.]+", signature.partition("(")[2])


def _is_compatible(declared: str, found: str) -> bool:
    """Returns whether a function takes every call that its declaration allows. New optional parameters are accepted."""
    wanted, actual = list_parameters(declared), list_parameters(found)
    if len(actual) == 2 and all(a.startswith("*") for a in actual):  # a decorator hides the parameters
        wanted = []
    count = wanted.index("...") if "..." in wanted else len(wanted)
    if declared.startswith("async") != found.startswith("async") or len(actual) < count:
        return False
    if any(a not in (w, f"{w}=") for w, a in zip(wanted[:count], actual)):
        return False
    if count < len(wanted):
        return set(wanted[count + 1 :]) <= set(actual)
    return all(a.endswith("=") or a.startswith("*") for a in actual[count:])
