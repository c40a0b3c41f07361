# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes this ComfyUI in a file, from which this PC's agent starts a guest, also while ComfyUI is closed."""

from __future__ import annotations

import contextlib
import json
import logging
import os

from ...cluster import connection
from ...comfy_internals.host import private_file
from ...scheduler.options import Imports, Permissions
from ...setup import marker
from .. import settings
from ..planning.catalog import Catalog, list_packs, name_pack
from . import process

log = logging.getLogger("distorch")

VARIABLES = (
    # ComfyUI sets these before it imports PyTorch, but only if it runs as a program.
    "PYTORCH_ALLOC_CONF",
    "PYTORCH_CUDA_ALLOC_CONF",
    "CUBLAS_WORKSPACE_CONFIG",
    "TORCH_ROCM_AOTRITON_ENABLE_EXPERIMENTAL",
    "OCL_SET_SVM_SIZE",
    # The owner's start script may set these, without which PyTorch fails on some AMD and Apple GPUs.
    "HSA_OVERRIDE_GFX_VERSION",
    "PYTORCH_ENABLE_MPS_FALLBACK",
    "PYTORCH_MPS_HIGH_WATERMARK_RATIO",
)


def write_with_all_packs() -> None:
    """Describes distorch's own ComfyUI. Its owner has consented to each pack, so a guest imports all on any system."""
    allowed = frozenset(name_pack(path).lower() for path in list_packs())
    write(Catalog(Permissions(allowed=allowed), Imports()))


def write(known: Catalog) -> None:
    """Call it after ComfyUI has imported its packs. The file allows nothing by itself."""
    setup = settings.describe_comfyui(known)
    # The agent adds its own secrets, which lie beside the model copies.
    setup["secret_files"] = [*connection.list_secret_files(), str(marker.find_kernels_folder())]
    variables = {name: os.environ[name] for name in VARIABLES if name in os.environ} | process.VARIABLES
    text = json.dumps({"setup": setup, "variables": variables}, indent=1)
    path = str(marker.find_guest_file())
    with contextlib.suppress(OSError, ValueError), open(path, encoding="utf-8") as file:
        if file.read() == text:
            return
    try:
        private_file.write(path, text)
    except OSError as error:
        log.debug("distorch: cannot write %s, so this PC takes no jobs of other PCs: %s", path, error)
