# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Builds the setup of a guest from its own PC's ComfyUI. The other PC chooses only the precision flags.

The child loads this file before it imports PyTorch, so it imports only the standard library.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Mapping, Sequence
from typing import Any

PACKS_FOLDER = "custom_nodes"
# These precision flags choose kernels that only some makers' GPUs have.
KERNEL_FLAGS = ("supports_fp8_compute", "use_sage_attention", "use_ck_attention")


def build(offer_path: str, host: Mapping[str, Any], work_folder: str) -> dict[str, Any]:
    """Returns a messages.GuestSetup, and sets this process's variables. host is the agent's first message."""
    with open(offer_path, encoding="utf-8") as file:
        offer = json.load(file)
    if refusal := offer.get("refusal"):
        raise RuntimeError(f"that PC reports: {refusal}")
    setup: dict[str, Any] = offer["setup"]
    os.environ.update(offer["variables"])
    empty = os.path.join(work_folder, "models")
    listed = setup["model_folders"].items()
    setup["owners_models"] = {kind: entry[0] for kind, entry in listed if kind != PACKS_FOLDER}
    setup["model_folders"] = {kind: entry if kind == PACKS_FOLDER else [[empty], entry[1]] for kind, entry in listed}
    needed = [work_folder, sys.executable, *setup["path"], *setup["packs"].values()]
    setup["secret_files"] += [folder for folder in setup["folders"].values() if not _holds_any(folder, needed)]
    setup["owners_folders"] = list(setup["folders"].values())
    setup["folders"] = {name: os.path.join(work_folder, name) for name in setup["folders"]}
    for folder in (empty, *setup["folders"].values()):
        os.makedirs(folder, exist_ok=True)
    setup["secret_files"] += host["secret_files"]
    setup["flags"]["gpu_only"] = False  # The sender would get its results on the GPU.
    setup["allows_all_nodes"] = host.get("allows_all_nodes") is True
    setup["kernel_cache"] = host["kernel_cache"] if setup["allows_all_nodes"] else ""
    if setup["kernel_cache"]:
        os.environ.pop("TORCH_DISABLE_NATIVE_JIT", None)
    setup.update(scratch=host["scratch"], gpu=host["gpu"], comfyuis_gpu="", owns_gpu=True)
    return setup


def replace_models_folder(setup: dict[str, Any], folder: str) -> None:
    """Has the packs of distorch's own ComfyUI find their models in the folder of the owner's ComfyUI."""
    own = os.path.join(setup["path"][0], "models", "")
    setup["flags"]["models_directory"] = folder
    for paths in setup["owners_models"].values():
        paths[:] = [os.path.join(folder, path.removeprefix(own)) if path.startswith(own) else path for path in paths]


def _holds_any(folder: str, paths: Sequence[str]) -> bool:
    prefix = os.path.join(os.path.realpath(folder), "")
    return any(os.path.join(os.path.realpath(path), "").startswith(prefix) for path in paths)


def apply_hello(setup: dict[str, Any], hello: Mapping[str, Any], precision_flags: Sequence[str]) -> None:
    """Replaces the precision flags of this PC's ComfyUI by those of a checked messages.Hello."""
    is_other_kind = setup["gpu"] is not None and setup["gpu"]["kind"] != hello["kind"]
    replaced = (name for name in precision_flags if not (is_other_kind and name in KERNEL_FLAGS))
    setup["flags"].update({name: name in hello["flags"] for name in replaced})
    setup["senders_flags"] = {name: name in hello["flags"] for name in precision_flags}
    setup["comfyuis_kind"] = hello["kind"]
    setup["fast"] = hello["fast"]
