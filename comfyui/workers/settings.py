# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads the user's settings, and the parts of ComfyUI's configuration that a child must share."""

from __future__ import annotations

import dataclasses
import os
import sys
from typing import Any

import folder_paths

from ..cluster import connection
from ..cluster.endpoint import state as endpoint_state
from ..comfy_internals.host import text_file, user_settings
from ..scheduler.options import ALL_TOGETHER, AUTOMATIC, LIST_FILE, THIS_GPU, Permissions, Settings
from ..setup import data_dirs, marker
from .planning import catalog
from .planning.catalog import Catalog
from .protocol import messages

FOLDERS = ("input", "output", "user")
DEFAULTS = Settings()
GPU_FOLDER_CHARACTERS = 8  # A UUID is cut to this length, because paths in the kernel cache are near Windows' limit.


def read(previous: Settings = DEFAULTS) -> Settings:
    if (stored := user_settings.read()) is None:
        return dataclasses.replace(previous, permissions=dataclasses.replace(previous.permissions, listed=_read_list()))
    shares_images = stored.get("distorch.shareSingleImages")
    divides_videos = stored.get("distorch.divideVideos")
    route = stored.get("distorch.route")
    return Settings(
        samples_ahead=stored.get("distorch.sampleAhead") is not False,
        uses_other_gpus=stored.get("distorch.useOtherPCs") is True,
        shares_images=shares_images if isinstance(shares_images, bool) else None,
        divides_videos=divides_videos if isinstance(divides_videos, bool) else None,
        route=_parse_route(route) if route and isinstance(route, str) else AUTOMATIC,
        model_routes=_parse_model_routes(stored.get("distorch.modelRoutes")),
        prepares_next=stored.get("distorch.prepareNext") is True,
        allows_direct_jobs=stored.get("distorch.directJobs") is not False,
        permissions=Permissions(_read_list(), _parse_packs(stored.get("distorch.allowedPacks"))),
        declined_packs=_parse_packs(stored.get("distorch.declinedPacks")),
        gpu_choices=_parse_gpu_choices(stored.get("distorch.gpus")),
    )


def _parse_packs(stored: Any) -> frozenset[str]:
    return _split_names(stored.replace(",", "\n") if isinstance(stored, str) else "")


def _parse_gpu_choices(stored: Any) -> tuple[tuple[str, bool], ...]:
    entries = stored.items() if isinstance(stored, dict) else ()
    return tuple(sorted((key, is_on) for key, is_on in entries if isinstance(is_on, bool)))


def _parse_route(stored: str) -> str:
    """The core knows only the names of the other GPUs."""
    is_own_gpu = stored in endpoint_state.cluster.own_gpu_names and stored not in (AUTOMATIC, ALL_TOGETHER)
    return THIS_GPU if is_own_gpu else stored


def _parse_model_routes(stored: Any) -> tuple[tuple[str, str], ...]:
    entries = stored.items() if isinstance(stored, dict) else ()
    return tuple(sorted((file, _parse_route(route)) for file, route in entries if route and isinstance(route, str)))


def has_cache() -> bool:
    """Returns False if ComfyUI runs with --cache-none, where nothing is sampled ahead."""
    return not sys.modules["comfy.cli_args"].args.cache_none


def _read_list() -> frozenset[str]:
    try:
        with open(os.path.join(folder_paths.get_user_directory(), LIST_FILE), "rb") as file:
            raw = file.read(1 << 20)
    except OSError:
        return frozenset()
    return _split_names(text_file.decode(raw))


def _split_names(text: str) -> frozenset[str]:
    return frozenset(filter(None, (line.partition("#")[0].strip().lower() for line in text.splitlines())))


def _list_flags() -> dict[str, Any]:
    """Returns the plain values of ComfyUI's parsed flags, because its start-up and its packs change some of them."""
    flags = vars(sys.modules["comfy.cli_args"].args)
    return {name: value for name, value in flags.items() if type(value) in (bool, int, float, str)}


def _name_kernels_folder(gpu: messages.Device) -> str:
    return gpu["uuid"][:GPU_FOLDER_CHARACTERS] or gpu["name"].replace(":", "-")


def describe_comfyui(
    known: Catalog, lowers_integrity: bool = True, gpu: messages.Device | None = None
) -> messages.Setup:
    """Returns the first message to a child.

    The flags matter because the noise of some samplers depends on the device.
    """
    listed = folder_paths.folder_names_and_paths.items()
    trusted = known.list_trusted_packs()
    packs = {catalog.name_pack(path): path for path in catalog.list_packs()}
    # ComfyUI's folder comes first. Other packs put their folders in front of it, and many have a nodes.py.
    root = os.path.dirname(os.path.abspath(folder_paths.__file__))
    folders = {name: getattr(folder_paths, f"get_{name}_directory")() for name in FOLDERS}
    needed = [
        root,
        *sys.path,
        *folders.values(),
        folder_paths.get_temp_directory(),
        *(path for _, (paths, _) in listed for path in paths),
    ]
    return {
        "argv": sys.argv,
        "flags": _list_flags(),
        "path": [root, *(str(path) for path in sys.path)],
        "model_folders": {name: [[str(path) for path in paths], sorted(kinds)] for name, (paths, kinds) in listed},
        "folders": folders,
        "packs": {name: path for name, path in packs.items() if name not in known.imports.failed},
        "trusted": [name for name in packs if name.lower() in trusted],
        "secret_files": [*connection.list_secret_files(), *data_dirs.list_hidden_paths(needed)],
        "own_pack": catalog.name_pack(catalog.find_pack(__file__)),
        "lowers_integrity": lowers_integrity,
        "package": __name__.rpartition(".")[0],
        "scratch": "",  # process.Child creates it.
        "environment": {},
        "kernel_cache": str(marker.find_kernels_folder() / _name_kernels_folder(gpu)) if gpu else "",
        "owns_gpu": bool(gpu),
        "gpu": gpu,
        "comfyuis_gpu": "",  # Children.start sets these two for a worker.
        "comfyuis_kind": "",
        "fast": None,
    }
