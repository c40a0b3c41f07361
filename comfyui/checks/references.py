# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Identifies the model files and the setups that checks have compared."""

from __future__ import annotations

from typing import NamedTuple

from ..prompts import graph
from ..scheduler.queued import Queued
from ..workers.planning import files


class ModelFile(NamedTuple):
    name: str
    revision: str


def identify_file(name: str) -> ModelFile:
    """Returns one of ComfyUI's model files, identified by its size and modification time."""
    stamps = files.stamp({"inputs": {"file": name}})
    return ModelFile(name, " ".join(sorted({f"{size}:{modified}" for size, modified, *_ in stamps.values()})))


def _list_model_links(item: Queued, sampler: str) -> list[graph.Link]:
    """Returns each MODEL before a sampler, because a guider or a pipe hides which one it uses."""
    outputs = ((node, item.plan.classes[node].outputs) for node in graph.ancestors(item.prompt, [sampler])[:-1])
    return [(node, socket) for node, kinds in outputs for socket, kind in enumerate(kinds) if kind == "MODEL"]


def describe_setup(item: Queued, sampler: str) -> str:
    """Returns a digest of the nodes that build a sampler's MODEL, and of its guidance values."""
    guidance = [item.prompt[node]["inputs"].get("guidance") for node in graph.ancestors(item.prompt, [sampler])[:-1]]
    models = [item.plan.digests[node] for node, _ in _list_model_links(item, sampler)]
    return graph.digest([item.prompt[sampler]["class_type"], models, guidance])
