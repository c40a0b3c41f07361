# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Recognises a node that would silently omit a file that ComfyUI lacks, and that another PC has or may have.

ComfyUI skips a missing embedding, and several packs skip a missing LoRA. A workflow from another PC would then give
another image than there.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

import nodes

from ..cluster.cluster import FILE_EXTENSIONS
from ..cluster.endpoint import state as endpoint_state
from ..comfy_internals.host import values
from ..prompts import graph, moves
from ..scheduler.queued import Inputs
from ..workers.planning import catalog, files, offers
from ..workers.planning.files import Reference
from .driver import menu_folders

OWN_PREFIX = "Distorch"  # These node classes read the cluster's files.
MODEL_TYPES = ("MODEL", "CLIP")


def describe_omission(
    cls: Any,
    inputs: Inputs,
    prompt: graph.Prompt,
    supplied: Collection[Reference] = (),
    explain: Callable[[str], str] = lambda _: "",
) -> str:
    """Returns the error for a node of a prompt, or "" if it may run. inputs has computed texts and LoRA stacks too.

    A job loads the supplied files. explain is Turn.explain_unused_file.
    """
    references = files.list_references(inputs.values(), files.is_disabled, includes_prose=True).difference(supplied)
    if not references:
        return ""
    name = next((name for name, known in nodes.NODE_CLASS_MAPPINGS.items() if known is cls), cls.__name__)
    if name.startswith(OWN_PREFIX) or not _reads_other_pcs(name) and not _uses_model(cls, inputs):
        return ""
    loaded = _list_loaded(prompt)
    # A node may get a model's name for its metadata. A LoRA can be applied twice, so its name always counts.
    passed_on = {reference for reference in loaded if not _is_remote_lora(reference)}
    if _reads_other_pcs(name):  # missing_files.py and remote_loras.py handle the files that an agent can read.
        find_agents = endpoint_state.remote_files.find_holders_in_any_folder
        passed_on = {each for each in references if find_agents(each.name) or not _find_holder(each)}
    for reference in sorted(references - passed_on):
        is_ignored_tag = reference.folder == moves.LORA_FOLDER and not catalog.find_class_pack(cls)
        if is_ignored_tag:
            continue
        if files.is_local(reference):
            if not (holder := _find_hidden_file(reference, name, cls, inputs)):
                continue
            folder, pcs = holder
            cause = (
                f"{reference.name} in models/{folder} is only on {' and '.join(pcs)}, and {name} cannot load it "
                f"because this PC has that name in models/{files.list_kinds(reference.name)[0]}"
            )
        elif holder := _find_holder(reference):
            folder, pcs = holder
            reason = explain(reference.name)
            problem = f"cannot be used there because {reason}" if reason else f"{name} cannot load another PC's file"
            cause = f"{reference.name} is only on {' and '.join(pcs)}, and {problem}"
        elif spelled := _find_other_case(reference):
            return f"No PC has {reference.name}, but {spelled}. Write the name in that case, so that it is not omitted"
        elif (folder := _find_unlisted_folder(reference, name)) and (lenders := _find_lenders(loaded)):
            cause = (
                f"{reference.name} is not on this PC, so {name} would omit it. This workflow uses the models of "
                f"{' and '.join(lenders)}, but distorch cannot fetch that kind of file from there"
            )
        else:
            continue
        return f"{cause}. Copy the file into this ComfyUI's folder models/{folder}, or remove it from the workflow"
    return ""


def _uses_model(cls: Any, inputs: Inputs) -> bool:
    """Returns False for a node that only passes names on, or writes them into metadata."""
    returns_model = any(type(kind) is str and kind in MODEL_TYPES for kind in cls.RETURN_TYPES)
    return returns_model or not values.is_data(inputs)


def _find_holder(reference: Reference) -> tuple[str, tuple[str, ...]] | None:
    """Returns the kind of folder and the PCs of a listed file that ComfyUI lacks."""
    if missing := offers.find_missing(reference):
        return missing.listed[0][0], missing.pcs
    for remote in (endpoint_state.remote_files, endpoint_state.offered_files):
        if reference.folder:
            listed = (name for name in remote.list_names(reference.folder) if _resembles(name, reference))
            candidates = [(reference.folder, name) for name in listed]
        else:
            candidates = [(folder, reference.name) for folder in moves.FOLDERS]
        for folder, name in candidates:
            if pcs := remote.find_holders(folder, name):
                return folder, pcs
    return None


def _find_hidden_file(
    reference: Reference, class_name: str, cls: Any, inputs: Inputs
) -> tuple[str, tuple[str, ...]] | None:
    """Returns the kind of folder and the PCs of a file that a node may mean, although another kind has its name here.

    A job has only one file of each name, so no guest can load it.
    """
    lists = () if reference.folder else (endpoint_state.remote_files, endpoint_state.offered_files)
    kinds = sorted({*moves.FOLDERS, *endpoint_state.offered_files.list_folders()})
    found = {kind: pcs for each in lists for kind in kinds if (pcs := each.find_holders(kind, reference.name))}
    if not found:
        return None
    menus = moves.find_folders(class_name) or menu_folders.find_all({class_name: cls}).get(class_name, {})
    for name in (name for name, given in inputs.items() if reference in files.list_references([given])):
        meant = menus.get(name, moves.LORA_FOLDER if "lora" in class_name.lower() else "")
        if meant in found or not meant:
            return (meant, found[meant]) if meant else min(found.items())
    return None


def _find_other_case(reference: Reference) -> str:
    """Returns a clause on a listed file whose name differs only in case, or "". Windows would load that file."""
    wanted = Reference(reference.folder, reference.name.replace("\\", "/").lower())
    kinds = {*moves.FOLDERS, *endpoint_state.offered_files.list_folders()}
    for remote in (endpoint_state.remote_files, endpoint_state.offered_files):
        for folder in [wanted.folder] if wanted.folder else sorted(kinds):
            for name in remote.list_names(folder):
                is_alike = _resembles(name.lower(), wanted) if wanted.folder else name.lower() == wanted.name
                if is_alike and (pcs := remote.find_holders(folder, name)):
                    return f"{name} is on {' and '.join(pcs)}"
    return ""


def _resembles(file: str, reference: Reference) -> bool:
    """A reference to an embedding ends before some characters, but the name that ComfyUI looks for may not."""
    is_longer = f"/{file}".partition(f"/{reference.name}")[2].startswith(tuple(",:()"))
    return files.matches_tag(file, reference.name) or is_longer and reference.folder == files.EMBEDDING_FOLDER


def _is_remote_lora(reference: Reference) -> bool:
    return bool(endpoint_state.remote_files.find_holders(moves.LORA_FOLDER, reference.name))


def _find_unlisted_folder(reference: Reference, class_name: str) -> str:
    """Returns the kind of folder of a file that agents would not list even if they had it, or "".

    Of the pickle files, only LoRAs count, because packs download other models into folders of their own.
    """
    if reference.folder:
        return reference.folder if reference.folder == files.EMBEDDING_FOLDER else ""
    is_pickle = not reference.name.lower().endswith(FILE_EXTENSIONS)
    return moves.LORA_FOLDER if is_pickle and "lora" in class_name.lower() else ""


def _list_loaded(prompt: graph.Prompt) -> set[Reference]:
    """Returns the files of those loaders of a prompt that can read another PC's."""
    loaders = (node for node, value in prompt.items() if _reads_other_pcs(value["class_type"]))
    given = (graph.read_constant(prompt, node, name) for node in loaders for name in prompt[node]["inputs"])
    return {reference for reference in files.list_references(given) if not reference.folder}


def _find_lenders(loaded: set[Reference]) -> list[str]:
    """Returns the PCs whose files a prompt's loaders use, except those that list all kinds of files."""
    pcs = {pc for reference in loaded if (holder := _find_holder(reference)) for pc in holder[1]}
    return sorted(pcs - endpoint_state.offered_files.list_pcs())


def _reads_other_pcs(class_name: str) -> bool:
    return class_name.startswith(OWN_PREFIX) or bool(moves.find_folders(class_name))
