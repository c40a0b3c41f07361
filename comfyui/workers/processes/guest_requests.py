# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Divides a job between a guest on another PC and a child on this PC, which prepares that guest's data."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, NamedTuple

import folder_paths

from ...prompts import graph
from ...prompts.graph import Prompt
from ...prompts.plan import INPUT_NODE, JobPlan, make_stand_in
from ..planning import files
from ..planning.offers import Offer
from ..protocol import guest, messages
from ..protocol.messages import JobRequest


class LocalFile(NamedTuple):
    path: str
    identity: str  # See files.identify_reference.
    folders: list[str]  # See messages.GuestFile.


def make_data_request(request: JobRequest, plan: JobPlan) -> JobRequest | None:
    """Returns the job that computes the data which a guest cannot, or None if it needs no such data."""
    prompt = request["prompt"]
    nodes = plan.list_guest_data(prompt, request["targets"])
    if not nodes:
        return None
    return {
        **request,
        "prompt": {node: prompt[node] for node in graph.ancestors(prompt, nodes)},
        "targets": nodes,
        "returned": {node: sorted(plan.shareable[node]) for node in nodes},
        "sampled": [],
        "final": [],
        "adoptable": None,
    }


def make_prompt(request: JobRequest, plan: JobPlan, data: Mapping[str, str]) -> Prompt:
    """Returns the nodes that a guest gets. data has the digests of the outputs of the nodes that have run here."""
    prompt = request["prompt"]
    sources = {source for value in prompt.values() for source, _ in graph.links(value).values()}
    # A spot check also keeps the nodes that it does not run, so that their models stay in the guest's cache.
    last_nodes = [*request["targets"], *(node for node in prompt if node not in sources)]
    nodes = {}
    for node in graph.ancestors(prompt, last_nodes, plan.guest_inputs.__contains__):
        value = prompt[node]
        if node in plan.guest_inputs and value["class_type"] != INPUT_NODE:
            value = make_stand_in(INPUT_NODE, digest=data.get(node, ""))
        nodes[node] = {"class_type": value["class_type"], "inputs": value["inputs"]}
    return nodes


def list_files(prompt: Prompt) -> dict[files.Reference, LocalFile]:
    """Returns the files that a guest needs. It raises guest.Refused."""
    listed = {}
    for reference in files.list_references(value for node in prompt.values() for value in node["inputs"].values()):
        paths = _find_in_text(reference) if reference.folder else _find_model(reference.name)
        if len(set(map(os.path.realpath, paths))) > 1:
            raise guest.Refused(f"this PC has several files named {reference.name}")
        if paths:
            folders = [reference.folder] if reference.folder else files.list_kinds(reference.name)
            listed[reference] = LocalFile(min(paths), files.identify_reference(reference), folders)
    guest.check_companions(prompt, {reference.name: file.path for reference, file in listed.items()})
    return listed


def list_packs_files(prompt: Prompt, plan: JobPlan, listed: Mapping[files.Reference, LocalFile]) -> set[str]:
    """Returns the paths among the result of list_files that the packs' nodes name, without the embeddings."""
    of_packs = (value for node, value in prompt.items() if node in plan.classes and not plan.classes[node].is_builtin)
    named = files.list_references(given for value in of_packs for given in value["inputs"].values())
    return {file.path for reference, file in listed.items() if reference in named and not reference.folder}


def _find_model(name: str) -> set[str]:
    kinds = list(folder_paths.folder_names_and_paths)
    return {os.path.abspath(path) for kind in kinds if (path := folder_paths.get_full_path(kind, name))}


def _find_in_text(reference: files.Reference) -> set[str]:
    """Refuses a LoRA tag, and an embedding whose name only resembles that of a file."""
    if not (similar := files.stamp_reference(reference)):
        return set()
    paths = files.find_embeddings(reference.name) if reference.folder == files.EMBEDDING_FOLDER else set()
    # A reference ends before these characters, but the name that ComfyUI looks for may not.
    stem = os.path.basename(reference.name)
    if not paths or any(os.path.basename(path)[len(stem) :].startswith(tuple(",:()")) for path in similar):
        raise guest.Refused(f"a text names the file {reference.name}")
    guest.check_embedding_name(reference.name)
    for path in paths:
        guest.check_embedding_file(os.path.basename(path), path)
    return paths


def make_job(
    request: JobRequest,
    prompt: Prompt,
    listed: Mapping[files.Reference, LocalFile],
    digests: Mapping[str, str],
    offered: Mapping[files.Reference, Offer],
    defaults: dict[str, dict[str, Any]],
) -> messages.GuestJob:
    """Leaves out the user's workflow and the nodes that stay here. digests are those of the files, by their paths.

    offered has the files that only the guest's PC has.
    """
    known = {reference: (offer.id, offer.id, offer.folders) for reference, offer in offered.items()}
    known.update({each: (digests[file.path], file.identity, file.folders) for each, file in listed.items()})

    def describe(folder: str) -> dict[str, messages.GuestFile]:
        found = ((reference.name, *file) for reference, file in known.items() if reference.folder == folder)
        return {name: {"digest": digest, "identity": stamp, "folders": kinds} for name, digest, stamp, kinds in found}

    adoptable = request["adoptable"]
    return {
        "type": "job",
        "id": request["id"],
        # With offered files, the guest's own defaults and noise count, so no other job may use its cached outputs.
        "epoch": request["epoch"] + (" with offered files" if offered else ""),
        "prompt": prompt,
        "targets": request["targets"],
        "inputs": [],
        "sampled": [node for node in request["sampled"] if node in prompt],
        "final": [node for node in request["final"] if node in prompt],
        "returned": request["returned"],
        "serves_rows": request["serves_rows"],
        "warms_up": request["warms_up"],
        "tries_steps": request["tries_steps"],
        "adoptable": None if adoptable is None else [node for node in adoptable if node in prompt],
        "exported": {node: sockets for node, sockets in request["exported"].items() if node in prompt},
        "skipped_loaders": request["skipped_loaders"],
        "torch_settings": request["torch_settings"],
        "replaced_code": request["replaced_code"],
        "files": describe(""),
        "embeddings": describe(files.EMBEDDING_FOLDER),
        "defaults": defaults,
        "source_files": {},
        "checked_code": request["checked_code"],
    }
