# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the files that a node names: in ComfyUI's model folders, and on the cluster."""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Iterable, Iterator
from typing import Any

import folder_paths

from .. import nodes, runtime
from ..errors import ClusterError
from ..node_classes import loaders
from ..prompts import graph, moves, plan

MODEL_FILE = re.compile(r"[^\n\0]{1,250}\.(safetensors|sft|gguf|ckpt|pt2?|pth|bin|pkl|onnx)", re.IGNORECASE)
EMBEDDING = re.compile(r"embedding:([^\s,:()]+)")
LORA_FOLDER = "loras"


def measure_models(node: graph.Node) -> int:
    """Returns the bytes of the local model files that a node names. LoRAs do not count, because they stay in RAM."""
    names = [name for name in _find_texts(node["inputs"].values()) if MODEL_FILE.fullmatch(name)]
    names = [name for name in names if not any(_find_files(name, [LORA_FOLDER]))]
    return sum(max((status.st_size for _, status in _find_files(name)), default=0) for name in names)


def stamp(node: graph.Node) -> dict[str, tuple[int, ...]]:
    """Returns the size, times and inode of each local model file and embedding that a node may read."""
    found: list[tuple[str, os.stat_result]] = []
    for text in _find_texts(node["inputs"].values()):
        found += _find_files(text) if MODEL_FILE.fullmatch(text) else ()
        for name in EMBEDDING.findall(text):
            for folder in folder_paths.get_folder_paths("embeddings"):
                pattern = os.path.join(glob.escape(folder), "**", glob.escape(os.path.basename(name)) + "*")
                found += _read_status(glob.glob(pattern, recursive=True))
    return {path: (s.st_size, s.st_mtime_ns, s.st_ctime_ns, s.st_ino) for path, s in found}


def read_revisions(prompt: graph.Prompt) -> dict[str, str]:
    """Asks the cluster for the state of the files of each of the pack's loaders. It raises ClusterError.

    The digest of a request has only a sample of each file, so a job's answers are valid only while these stay equal.
    """

    def read(node: graph.Node) -> str:
        inputs = {name: value for name, value in node["inputs"].items() if not graph.is_link(value)}
        if node["class_type"] == moves.MODEL_LOADER:
            return str(nodes.revision(nodes.find_reference(inputs.get("model", ""), inputs.get("instead_of", ""))))
        return loaders.NODES[node["class_type"]][0].read_revision(inputs)

    return {node: read(value) for node, value in plan.find_cluster_loaders(prompt).items()}


def check_copies(prompt: graph.Prompt) -> None:
    """Raises ClusterError if read_revisions has found that the PCs have different files of a name.

    Another PC would use its own file, and a comparison with ComfyUI's file only samples it.
    """
    for value in plan.find_cluster_loaders(prompt).values():
        for name in _find_texts(value["inputs"].values()):
            if warning := runtime.cluster.find_warning(name):
                raise ClusterError(warning, "conflict")


def _find_texts(values: Iterable[Any]) -> Iterator[str]:
    for value in values:
        if isinstance(value, dict):  # as in the loaders of several LoRAs
            yield from _find_texts(value.values())
        elif isinstance(value, str):
            yield value


def _find_files(name: str, kinds: Iterable[str] | None = None) -> Iterator[tuple[str, os.stat_result]]:
    listed = dict(folder_paths.folder_names_and_paths)
    folders = {folder for kind in kinds or listed if kind in listed for folder in listed[kind][0]}
    # Joining drops a drive or a network path, so a prompt cannot make this process contact another host.
    relative = os.path.splitdrive(name)[1].lstrip("/\\")
    return _read_status(os.path.join(folder, relative) for folder in folders)


def _read_status(paths: Iterable[str]) -> Iterator[tuple[str, os.stat_result]]:
    for path in paths:
        try:
            yield path, os.stat(path)
        except (OSError, ValueError):
            continue
