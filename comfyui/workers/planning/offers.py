# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the files of a prompt that ComfyUI lacks among those that other PCs offer."""

from __future__ import annotations

import contextlib
import logging
import posixpath
from typing import NamedTuple

import comfy.model_management
import folder_paths

from ...cluster.endpoint import offered_files
from ...cluster.endpoint import state as endpoint_state
from ...cluster.endpoint.remote_files import Key
from ...errors import ClusterError
from ...prompts import graph
from ...prompts.moves import LORA_FOLDER
from ...prompts.plan import MissingFile, Plan
from ..protocol import guest
from . import files
from .files import EMBEDDING_FOLDER, Reference

log = logging.getLogger("distorch")


class Offer(NamedTuple):
    id: str  # The guest finds the file by it.
    folders: list[str]  # See messages.GuestFile.


def list_missing(node: graph.Node) -> list[MissingFile]:
    """Ignores the entries of a stack that are switched off."""
    references = sorted(files.list_references(node["inputs"].values(), files.is_disabled, includes_prose=True))
    return list(filter(None, map(find_missing, references)))


def find_missing(reference: Reference) -> MissingFile | None:
    """Returns None if ComfyUI has a file, or if no PC offers it. A plan is made again when the answer changes."""
    offered = endpoint_state.offered_files
    holders = {key: pcs for key in _list_candidates(reference) if (pcs := offered.watch_holders(*key))}
    if reference.folder == LORA_FOLDER or files.is_local(reference):  # A guest cannot search for a LoRA tag.
        return None
    if not holders:
        offered.watch_list()
        return None
    pcs = tuple(sorted({pc for listed in holders.values() for pc in listed}))
    return MissingFile(reference.name, bool(reference.folder), tuple(sorted(holders)), pcs)


def _list_candidates(reference: Reference) -> list[Key]:
    """ComfyUI looks for an embedding in each subfolder, and takes the first ending that exists there."""
    offered = endpoint_state.offered_files
    name = reference.name.replace("\\", "/")
    if reference.folder != EMBEDDING_FOLDER:
        return [Key(folder, name) for folder in offered.list_folders() if folder in folder_paths.folder_names_and_paths]
    listed = offered.list_names(EMBEDDING_FOLDER)
    by_folder: dict[str, Key] = {}
    for ending in files.EMBEDDING_ENDINGS:
        for file in (file for file in listed if f"/{file}".endswith(f"/{name}{ending}")):
            by_folder.setdefault(posixpath.dirname(file), Key(EMBEDDING_FOLDER, file))
    return list(by_folder.values())


def to_reference(file: MissingFile) -> Reference:
    return Reference(EMBEDDING_FOLDER if file.is_embedding else "", file.name)


def identify(plan: Plan, pc: str) -> dict[Reference, Offer]:
    """Returns a plan's missing files as a PC offers them now. It raises ClusterError or guest.Refused."""
    if not plan.missing_files:
        return {}
    keys = {Key(*key) for file in plan.missing_files for key in file.listed}
    found = endpoint_state.offered_files.identify(endpoint_state.cluster.client(), pc, keys)
    identified = {}
    for file in plan.missing_files:
        ids = {found[Key(*key)] for key in file.listed if key in found}
        if len(ids) != 1:
            raise guest.Refused(f"{pc} has {'several files' if ids else 'no file'} named {file.name}")
        kinds = [key[0] for key in file.listed if key in found]
        identified[to_reference(file)] = Offer(ids.pop(), files.list_aliases(kinds))
    return identified


def follow_files(plan: Plan) -> None:
    """Reads the versions of the running prompt's missing files. If only a guest can load them, it waits for its PC.

    It raises no error, because the node that needs such a file fails with its name.
    """
    try:
        for file in plan.missing_files if plan.needs_guest else ():
            _await_pc(file)
    except comfy.model_management.InterruptProcessingException:
        comfy.model_management.interrupt_current_processing()  # The prompt's turn reports it.
        return
    except ClusterError as error:
        log.warning("distorch: %s", error)
    for pc in sorted({pc for file in plan.missing_files for pc in file.pcs}):
        with contextlib.suppress(ClusterError, guest.Refused):  # Its job reports that.
            identify(plan, pc)


def _await_pc(file: MissingFile) -> None:
    find_client = endpoint_state.cluster.client
    description = f"{file.name} is only on {' and '.join(file.pcs)}"
    endpoint_state.waiter.retry(lambda: offered_files.require_any_pc(find_client(), file.pcs, description), find_client)
