# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The forwards that ComfyUI keeps for a check, and the identities of their models."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

from ..lookahead.core.queued import Queued
from ..lookahead.driver.planning import files
from ..prompts import graph
from .rounding import Arithmetic


class ModelFile(NamedTuple):
    name: str
    revision: str


def identify_file(name: str) -> tuple[ModelFile, dict[str, tuple[int, ...]]]:
    """Returns one of ComfyUI's model files, identified by its size and modification time, and its files.stamp."""
    stamps = files.stamp({"inputs": {"file": name}})
    return ModelFile(name, " ".join(sorted({f"{size}:{modified}" for size, modified, *_ in stamps.values()}))), stamps


@dataclasses.dataclass(frozen=True)
class Reference:
    """A forward that ComfyUI has computed."""

    file: ModelFile
    setup: str  # a digest of the nodes that built its MODEL, and of its guidance values
    item: Queued
    link: graph.Link  # the output with that MODEL
    find_model: Callable[[], Any]  # a weak reference to its BaseModel
    other_cause: str  # names something other than the PC that could explain a difference, or is empty
    data: bytes = b""  # the payload of a repeat.Forward
    has_rounded_guidance: bool = False
    arithmetic: Arithmetic = dataclasses.field(default_factory=Arithmetic)  # ComfyUI's
    blocks: int = 1  # of its diffusion model


def list_model_links(item: Queued, sampler: str) -> list[graph.Link]:
    """Returns each MODEL before a sampler, because a guider or a pipe hides which one it uses."""
    outputs = ((node, item.plan.classes[node].outputs) for node in graph.ancestors(item.prompt, [sampler])[:-1])
    return [(node, socket) for node, kinds in outputs for socket, kind in enumerate(kinds) if kind == "MODEL"]


def describe_setup(item: Queued, sampler: str) -> str:
    """Returns Reference.setup."""
    guidance = [item.prompt[node]["inputs"].get("guidance") for node in graph.ancestors(item.prompt, [sampler])[:-1]]
    models = [item.plan.digests[node] for node, _ in list_model_links(item, sampler)]
    return graph.digest([item.prompt[sampler]["class_type"], models, guidance])
