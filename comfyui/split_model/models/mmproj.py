# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the vision tower of a Qwen2.5-VL encoder in GGUF, which llama.cpp stores in a second file, the mmproj file."""

from __future__ import annotations

import logging
import os
import posixpath
import re
from collections.abc import Iterable
from typing import Any

import folder_paths
import torch

from ...cluster import same
from ...cluster.cluster import Cluster
from ...errors import ClusterError
from .. import recording
from ..recording import gguf_encoders, headers

log = logging.getLogger("distorch")

FOLDER = "text_encoders"
FORMAT_SUFFIX = re.compile(r"([-_.](ud[-_])?(i?q\d\w*|b?fp?(16|32)))?\.gguf$", re.IGNORECASE)  # such as -Q4_K_M.gguf


def attach(cluster: Cluster, file: headers.File) -> None:
    """Sets the vision tower of a file that needs one, if the cluster has it."""
    if _needs_tower(file) and (name := choose(file.header["name"], _list_names(cluster))):
        log.info("distorch: %s uses the vision tower in %s", file, name)
        file.vision_tower = headers.path(cluster, FOLDER, name)


def compare_with_local(file: headers.File) -> None:
    """Refuses the cluster's vision tower if another one lies beside this ComfyUI's encoder."""
    encoder = folder_paths.get_full_path(FOLDER, file.removeprefix(f"{FOLDER}/"))
    if (
        file.vision_tower
        and encoder
        and (name := choose(os.path.basename(encoder), os.listdir(os.path.dirname(encoder))))
    ):
        same.check(f"{posixpath.dirname(file)}/{name}", file.vision_tower.header)


class TowerFinder:
    """Remembers which GGUF files need a vision tower."""

    def __init__(self) -> None:
        # By the name and revision of a file: its name in the cluster's list if it is a Qwen2.5-VL, or else "".
        self._encoders: dict[tuple[str, str], str] = {}

    def find_name(self, cluster: Cluster, name: str, revision: str) -> str | None:
        """Returns the name of the mmproj file that attach() would use. Other encoders cause no repeated request."""
        if not name.lower().endswith(".gguf"):
            return None
        if (name, revision) not in self._encoders:
            file = headers.path(cluster, FOLDER, name)
            self._encoders[name, revision] = file.header["name"] if _needs_tower(file) else ""
        listed = self._encoders[name, revision]
        return choose(listed, _list_names(cluster)) if listed else None


def choose(encoder: str, names: Iterable[str]) -> str | None:
    """Returns the GGUF file beside an encoder whose name contains mmproj and the encoder's name without its format.

    ComfyUI-GGUF has the same rule. Of several, the shortest name is used, because a longer one is that of a fine-tune.
    """
    folder, model = posixpath.split(FORMAT_SUFFIX.sub("", encoder))

    def fits(name: str) -> bool:
        at, base = posixpath.split(name)
        return at == folder and all(word in base.lower() for word in ("mmproj", model.lower(), ".gguf"))

    return min(filter(fits, names), key=lambda name: (len(FORMAT_SUFFIX.sub("", name)), name), default=None)


def refuse_images_without_tower(encoder: torch.nn.Module, file: headers.File) -> None:
    """Makes an image an error if weights of the vision tower are missing. Text alone does not need them."""
    if not _needs_tower(file):
        return
    problem = f"{file.vision_tower} lacks some of its weights" if file.vision_tower else "the cluster has no such file"
    message = (
        f"{file} needs the vision tower of its mmproj file to encode images, and {problem}: "
        f"save the model's mmproj file as {FORMAT_SUFFIX.sub('', file)}-mmproj.gguf"
    )

    def refuse(*_: Any) -> None:
        raise ClusterError(message, "not_found")

    for name, module in encoder.named_modules():
        if name.endswith(".visual") and not all(recording.is_remote(p) for p in module.parameters() if p.dim() > 1):
            module.register_forward_pre_hook(refuse)


def _needs_tower(file: headers.File) -> bool:
    return gguf_encoders.get_architecture(file.header) == gguf_encoders.QWEN_VL


def _list_names(cluster: Cluster) -> list[str]:
    return [f["name"] for f in headers.get(cluster, "", folder=FOLDER)["files"]]
