# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Writes the text of Copy a report: the hardware, routes and measured gains. All functions are pure.

The text is meant for a public forum. It has numbers and the models of GPUs, but no name of a PC, file or node pack.
"""

from __future__ import annotations

import collections
import statistics
from collections.abc import Iterator, Mapping
from typing import Any

from ..cluster.cluster import memory_size, seconds
from ..gain import wording

Fields = Mapping[str, Any]  # A part of the file of Save a report.


def write(report: Fields) -> str:
    comfyui = report["comfyui"]
    samplings = list(_describe_samplings(report)) or ["- None since ComfyUI's start."]
    lines = [
        f"distorch {comfyui.get('node_pack', '')}, ComfyUI {comfyui['version']}, PyTorch {comfyui['torch']}",
        f"Python {comfyui['python']}, {comfyui['os']}, {_count(len(comfyui['installed_packs']), 'node pack')}",
        f"Flags: {' '.join(comfyui['flags']) or 'none'}",
        "",
        "Hardware",
        *_describe_hardware(report),
        "",
        "Samplings (median times)",
        *samplings,
    ]
    if queue := report.get("last_queue"):
        duration = wording.describe_duration(queue["seconds"], queue["alone_seconds"])
        lines += ["", f"Last queue: {queue['prompts']} prompts took {duration}"]
    return "\n".join(lines)


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'s' * (number != 1)}"


def _describe_hardware(report: Fields) -> Iterator[str]:
    """Without a cluster, only ComfyUI's own GPUs are known."""
    comfyui, pcs = report["comfyui"], report["cluster"].get("pcs", [])
    own = [device for pc in pcs if pc["runs_comfyui"] for device in _list_gpus(pc)] or comfyui.get("gpus", [])
    ram = [f"{memory_size(comfyui['ram_bytes'])} of RAM"] if "ram_bytes" in comfyui else []
    yield f"- This PC: {'; '.join([*map(_describe_gpu, own), *ram])}; {comfyui['cpu_threads']} CPU threads"
    for pc in pcs:
        if not pc["runs_comfyui"]:
            link = [f"a link of {pc['link']['bytes_per_second'] * 8e-9:.2g} Gbit/s"] if pc.get("link") else []
            yield f"- Another PC: {'; '.join([*map(_describe_gpu, _list_gpus(pc)), *link]) or 'no GPU'}"


def _list_gpus(pc: Fields) -> list[Fields]:
    return [device for device in pc["devices"] if device.get("kind") != "cpu"]


def _describe_gpu(gpu: Fields) -> str:
    driver = f", driver {gpu['driver']}" if gpu.get("driver") else ""
    return f"{gpu.get('model', 'GPU')} ({memory_size(gpu.get('memory', 0))}{driver})"


def _describe_samplings(report: Fields) -> Iterator[str]:
    """Yields one line for each kind of work on each route."""
    groups: dict[str, list[Fields]] = collections.defaultdict(list)
    for record in report.get("records", []):
        for sampling in record["samplings"]:
            if sampling["seconds"]:
                groups[f"{sampling['work'] or 'A sampler'}, {_describe_route(report, sampling)}"].append(sampling)
    for title, group in groups.items():
        median = statistics.median(each["seconds"] for each in group)
        alone = min((each["alone_seconds"] for each in group if each["alone_seconds"]), default=None)
        gain = f", {wording.describe_ratio(median, alone)} ({seconds(alone)})" if alone else ""
        yield f"- {title}: {seconds(median)} in {_count(len(group), 'run')}{gain}"


def _describe_route(report: Fields, sampling: Fields) -> str:
    """Replaces each GPU's name, which contains that of its PC, with its model."""
    labels = {wording.THIS_GPU: wording.THIS_GPU}
    for gpu in report["gpus"]:
        labels[gpu["name"]] = f"{gpu['model'] or 'a GPU'} in {'this' if gpu['is_local'] else 'another'} PC"
    gpus = " + ".join(labels.get(name, "another GPU") for name in sampling["gpus"])
    if sampling["is_split"]:
        return f"as a split model on {gpus}"
    if sampling["route"] == "together":
        return f"shared by {gpus}"
    return f"{'in a queue ' * sampling['is_early']}on {gpus}"
