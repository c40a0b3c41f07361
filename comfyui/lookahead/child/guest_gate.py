# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Admits another PC's jobs in a guest child, and is that child's only way to model files."""

from __future__ import annotations

import queue
from collections.abc import Callable, Mapping
from typing import Any, NoReturn

import comfy.model_management
import folder_paths
import nodes
import torch

from ...prompts import graph, moves
from ..calls import reviews
from ..core.options import Imports, Permissions
from ..driver.hardware import memory
from ..driver.planning import catalog, files
from ..protocol import guest, messages
from ..protocol.guest import Refused

ANSWER_SECONDS = 600.0  # The agent has this long to verify files.


class Gate:
    """Only the thread that executes nodes uses it, except for receive_control."""

    def __init__(self, send_control: Callable[[Mapping[str, Any]], None]) -> None:
        self._send_control = send_control
        self._answers: queue.SimpleQueue[dict[str, str]] = queue.SimpleQueue()
        self._files: dict[str, messages.GuestFile] = {}  # By name. The child's cache may hold models of all these.
        self._paths: dict[str, str] = {}  # By name, for the running job.
        self._changes = 0  # How often a name has meant another file than before.
        folder_paths.get_full_path = lambda folder_name, filename: self._paths.get(filename)
        folder_paths.get_filename_list = lambda folder_name: sorted(self._paths)
        torch.load = _refuse_pickle  # ComfyUI's loaders call it for any file that is not named safetensors.

    def receive_control(self, message: Mapping[str, Any]) -> None:
        if message["type"] == "paths":
            self._answers.put(message["paths"] or {})

    def identify_files(self, node: graph.Node) -> list[str]:
        """Returns what files.identify returns on the sender's PC, whose files have the same content."""
        names = (reference.name for reference in files.list_references(node["inputs"].values()))
        return sorted(self._files[name]["identity"] for name in names if name in self._paths)

    def admit(self, job: dict[str, Any], own_classes: frozenset[str]) -> messages.JobRequest:
        """Returns the request for a messages.GuestJob, or raises Refused."""
        guest.check_job(job, own_classes)
        prompt = job["prompt"]
        _check_code(prompt, own_classes)
        self._find_files(job["files"])
        guest.check_companions(prompt, self._paths)
        return {
            "type": "job",
            "id": job["id"],
            "epoch": f"{self._changes} {job['epoch']}",
            "prompt": prompt,
            "original": {node: dict(value) for node, value in prompt.items()},
            "targets": job["targets"],
            "extra_data": {},
            "inputs": job["inputs"],
            "own_model_bytes": 0,
            "gpu_bytes": 0,
            "replica": "",
            "sampled": job["sampled"],
            "final": {node: node for node in job["final"]},
            "saving": [],
            "unexpandable": list(prompt),
            "caches_calls": job["caches_calls"],
            "adoptable": job["adoptable"],
            "exported": job["exported"],
            "skipped_loaders": [],
            "gpu_model": "",
            "has_fp16_accumulation": job["has_fp16_accumulation"],
            "expects_replay": False,
            "returned": job["returned"],
            "direct_children": 0,  # A prompt of the owner's ComfyUI ends this process.
            "copy_growth_bytes": None,
        }

    def _find_files(self, wanted: dict[str, messages.GuestFile]) -> None:
        self._paths = {}
        if len(self._files) > guest.MAX_FILES or any(self._files.get(name, file) != file for name, file in wanted.items()):
            self._changes += 1
            self._files = {}
        self._files.update(wanted)
        self._send_control({"type": "find", "digests": sorted({file["digest"] for file in wanted.values()})})
        found = self._answers.get(timeout=ANSWER_SECONDS)
        for name, file in wanted.items():
            if not found.get(file["digest"], "").lower().endswith(guest.FILE_EXTENSIONS):
                raise Refused(f"it has no verified copy of {name}")
        self._paths = {name: found[file["digest"]] for name, file in wanted.items()}

    def report_usage(self, is_working: bool) -> None:
        """Tells the agent which load and memory of the GPU are not those of the owner's programs."""
        has_context = comfy.model_management.get_torch_device().type == "cuda"
        gpu_bytes = memory.CONTEXT_BYTES + memory.measure_own_gpu_memory() if has_context else 0
        self._send_control({"type": "usage", "is_working": is_working, "gpu_bytes": gpu_bytes})


def _refuse_pickle(*args: Any, **kwargs: Any) -> NoReturn:
    raise Refused("a job may not load a pickle file")


def _check_code(prompt: graph.Prompt, own_classes: frozenset[str]) -> None:
    """Raises Refused if one of this PC's packs has changed a node, which could then do more than its listed class."""
    for node, value in prompt.items():
        name = value["class_type"]
        if name not in nodes.NODE_CLASS_MAPPINGS:
            raise Refused(f"its ComfyUI lacks {graph.describe_node(prompt, node)}")
        is_known = reviews.is_known_node(name, nodes.NODE_CLASS_MAPPINGS[name])
        if not is_known and name not in own_classes and not moves.has_replacement(name):
            raise Refused(f"{graph.describe_node(prompt, node)} has unreviewed code on that PC")
    for node, move in moves.find_moves(prompt, catalog.Catalog(Permissions(), Imports()).describe_host()).items():
        if move.is_wrapped:
            raise Refused(f"{graph.describe_node(prompt, node)} is changed by a node pack of that PC")
