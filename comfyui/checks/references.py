# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Identifies the model files and the setups that checks have compared."""

from __future__ import annotations

from typing import NamedTuple

from ..prompts import forwards, graph, sizes
from ..scheduler.queued import Queued
from ..scheduler.workers.job import Teams
from ..workers.planning import files, version_keys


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


def describe_patches(item: Queued) -> str:
    """Returns a digest of the classes before the samplers, and of the files and menus that build their MODELs.

    Numbers and texts do not count, because they choose no other code. A pack's loader may have the prompt's text.
    """
    samplers = item.plan.loaders
    classes = {item.prompt[node]["class_type"] for node in graph.ancestors(item.prompt, samplers)}
    makers = (item.prompt[node] for sampler in samplers for node, _ in _list_model_links(item, sampler))
    choices = {choice for maker in makers for choice in version_keys.list_choices(maker)}
    return graph.digest([sorted(classes), sorted(choices)])


def describe_division(item: Queued, teams: Teams) -> str:
    """Returns a digest of each team's groups, and of those facts of its size that choose other rules or kernels.

    A number of pixels counts by its power of two. The block check covers each exact size and each share.
    """
    work = forwards.SamplerWork(item.plan.prompt, item.plan.classes, dict(teams))
    described = []
    for sampler, team in teams:
        size = sizes.find_forward_size(item.prompt, sampler)
        pixel_count = size.width * size.height * max(1, size.frames)
        groups = [team.group_count, *(partner.key for partner in team.partners)]
        if team.group_count > 1:  # This sampler's own rows decide whether the groups unite.
            groups.append(work.count_forwards(sampler))
        described.append(graph.digest([groups, pixel_count.bit_length(), size.frames > 1, size.images > 1]))
    return graph.digest([sorted(described), item.plan.forwards_per_step > 1])
