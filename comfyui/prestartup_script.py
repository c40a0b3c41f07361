# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Adds whole model volumes to ComfyUI, whose extra_model_paths.yaml can only add one named folder at a time.

The Helm chart lists the volumes in that file, under the key distorch_model_volumes. Without the key, this script does
nothing. ComfyUI runs it before it imports any node pack, and outside this package, so it imports nothing of the pack.
"""

from __future__ import annotations

import logging
import os
import pathlib
import tempfile

import folder_paths

KEY = "distorch_model_volumes"

log = logging.getLogger("distorch")


def list_entries(folder: pathlib.Path) -> list[pathlib.Path]:
    """Returns the entries of a folder, or none if it is unreadable. An ext4 volume has an unreadable lost+found."""
    try:
        return sorted(entry for entry in folder.iterdir() if entry.name != "lost+found")
    except OSError as error:
        log.warning("distorch: cannot list the model folder %s: %s", folder, error.strerror)
        return []


def link_files(source: pathlib.Path, target: pathlib.Path, parents: tuple[str, ...] = ()) -> None:
    """Links each file below source into target. An existing entry stays, and a link to a parent folder is skipped."""
    real = os.path.realpath(source)
    if real in parents or target.is_symlink():
        return
    target.mkdir(exist_ok=True)
    for entry in list_entries(source):
        link = target / entry.name
        if os.path.isdir(entry):
            link_files(entry, link, (*parents, real))
        elif not os.path.lexists(link):
            link.symlink_to(entry)


def extend_known_folders(models: pathlib.Path, volumes: list[pathlib.Path]) -> set[str]:
    """Adds the volumes' counterparts of ComfyUI's own model folders, and returns the names of those folders."""
    known = set()
    output = folder_paths.get_output_directory()
    for kind, (paths, _) in folder_paths.folder_names_and_paths.items():
        names = [os.path.relpath(path, models) for path in paths if pathlib.Path(path).is_relative_to(models)]
        names.sort(key=kind.__ne__)  # diffusion_models is searched before its older name unet
        known.update(names)
        # Models that workflows have saved stay last, as they do after the paths of extra_model_paths.yaml.
        position = next((i for i, path in enumerate(paths) if pathlib.Path(path).is_relative_to(output)), len(paths))
        added = (str(volume / name) for volume in volumes for name in names)
        paths[position:position] = [path for path in added if path not in paths]
    return known


def add_volumes(volumes: list[pathlib.Path]) -> None:
    """Makes the volumes' files visible as if they were in ComfyUI's models folder. The first file of a name wins.

    Many packs join a name to models_dir instead of asking for a registered folder. So models_dir becomes a temporary
    folder with links to all files, in which packs can also write. It lacks files that a volume gets later.
    """
    folders = folder_paths.folder_names_and_paths
    models = pathlib.Path(folder_paths.models_dir)
    known = extend_known_folders(models, volumes) | set(folders)
    merged = pathlib.Path(tempfile.mkdtemp(prefix="distorch-models-"))
    for source in filter(os.path.isdir, (models, *volumes)):
        link_files(source, merged)
    folder_paths.models_dir = str(merged)
    for name in sorted(
        {entry.name for volume in volumes for entry in list_entries(volume) if os.path.isdir(entry)} - known
    ):
        if not name.startswith("."):
            folders[name] = [str(root / name) for root in (merged, *volumes)], set()


if KEY in folder_paths.folder_names_and_paths:
    add_volumes([pathlib.Path(path) for path in folder_paths.folder_names_and_paths.pop(KEY)[0]])
