# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The file in ComfyUI's user directory whose presence starts the setup manager with ComfyUI."""

from __future__ import annotations

import dataclasses
import json
import pathlib
import shutil

import folder_paths

from ..cluster import connection
from ..cluster.endpoint import confirmed_line
from ..comfy_internals.host import migration, private_file

FILE = "distorch-setup.json"
GUEST_FILE = "distorch-guest.json"  # describes this ComfyUI to the guests that its agent starts
KERNELS_FOLDER = "distorch-kernels"  # has the kernels that children have compiled
# Other layers write these files.
RESULT_FILES = (
    "distorch-checks.json",
    "distorch-times.json",
    "distorch-gpu-times.json",
    "distorch-samplings.json",
    "distorch-trials.json",
    "distorch-divided.json",
    "distorch-remote-files.json",
    "distorch-offered-files.json",
    "distorch-model-digests.json",
    *(former for _, former in migration.MERGED_FILES.values()),
    GUEST_FILE,
)


@dataclasses.dataclass(frozen=True)
class Marker:
    # The folder of the program's copy. It is only tested for existence: a stored path is never run.
    program_dir: str = ""
    data_dir: str = ""
    pairings: int = 0  # for which Use my other GPUs has been turned on. Use this PC's GPUs counts as one.


def read() -> Marker | None:
    """Returns None without the file. A damaged file counts as an empty marker."""
    try:
        found = json.loads(_find_file().read_bytes())
        return Marker(str(found["program_dir"]), str(found["data_dir"]), int(found["pairings"]))
    except OSError:
        return None
    except (KeyError, TypeError, ValueError):
        return Marker()


def write(marker: Marker) -> None:
    private_file.write(str(_find_file()), json.dumps(dataclasses.asdict(marker)))


def list_created_files() -> list[str]:
    """Returns the names of the files that Remove from this PC deletes with the marker."""
    names = (FILE, connection.MANAGED_FILE, confirmed_line.FILE, *RESULT_FILES, KERNELS_FOLDER)
    return [name for name in names if _find_file(name).exists()]


def delete(with_results: bool) -> None:
    for name in (FILE, *(RESULT_FILES if with_results else ())):
        _find_file(name).unlink(missing_ok=True)
    if with_results:
        shutil.rmtree(find_kernels_folder(), ignore_errors=True)


def find_guest_file() -> pathlib.Path:
    return _find_file(GUEST_FILE).absolute()


def find_kernels_folder() -> pathlib.Path:
    """ComfyUI's own process must never load a kernel from there, because a child can write any code into it."""
    return _find_file(KERNELS_FOLDER).absolute()


def _find_file(name: str = FILE) -> pathlib.Path:
    return pathlib.Path(folder_paths.get_user_directory(), name)
