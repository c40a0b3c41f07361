# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Admits another PC's jobs in a guest, and is that child's only way to model files."""

from __future__ import annotations

import functools
import os
import queue
import shutil
import tempfile
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import comfy.model_management
import folder_paths
import nodes
import torch

from ...node_outputs.calls import pack_code
from ...prompts import graph, moves
from ...prompts.gaps import PICKLE_ENDINGS
from ...scheduler.options import Imports, Permissions
from ..hardware import memory
from ..planning import catalog, files
from ..protocol import guest, messages
from ..protocol.guest import Refused
from .guest_models import OwnModels
from .guest_paths import Paths
from .guest_pickles import Pickles

if TYPE_CHECKING:
    from ..confinement import JobThread

ANSWER_SECONDS = 600.0  # The agent has this long to verify files.
LEGACY_FOLDERS = {"unet": "diffusion_models", "clip": "text_encoders"}  # ComfyUI still accepts these names.
PICKLE_EMBEDDINGS = (".pt", *PICKLE_ENDINGS)  # ComfyUI appends the first one to the name in a text.


class Gate:
    """Only one thread at a time may use it, except for receive_control."""

    def __init__(
        self, send_control: Callable[[Mapping[str, Any]], None], job_thread: JobThread, own_models: OwnModels | None
    ) -> None:
        """own_models is set if this PC's owner has allowed all installed nodes."""
        allows_all_nodes = self.allows_all_nodes = own_models is not None
        self._own_models = own_models
        self._job_thread = job_thread
        self._classes = guest.read_node_classes() | catalog.list_guest_classes(self.follows_rule, allows_all_nodes)
        self._send_control = send_control
        self._answers: queue.SimpleQueue[dict[str, str]] = queue.SimpleQueue()
        # The child's cache may hold outputs of all these. None stands for a file that a job has only named.
        self._files: dict[files.Reference, messages.GuestFile | None] = {}
        self._identities: dict[files.Reference, str] = {}  # These and the paths are of the running job.
        self._paths: dict[str, str] = {}  # By name, without the embeddings.
        self._folders: dict[str, list[str]] = {}  # The kinds of folders of those names.
        self._defaults: dict[str, dict[str, Any]] = {}  # Of the running job.
        self._embeddings_folder = tempfile.mkdtemp()
        folder_paths.folder_names_and_paths[files.EMBEDDING_FOLDER] = [self._embeddings_folder], set()
        self._changes = 0  # How often a name has meant another file than before.
        folder_paths.get_full_path = lambda folder_name, filename: self._list_folder(folder_name).get(filename)
        folder_paths.get_filename_list = lambda folder_name: sorted(self._list_folder(folder_name))
        self._named_paths = Paths()
        self._pickles = Pickles(own_models.used if own_models else None)
        torch.load = self._pickles.load

    @property
    def follows_rule(self) -> bool:
        """Otherwise it accepts only the classes of guest_nodes.txt. A model's file system can end the confinement."""
        return self._job_thread.is_confined or self.allows_all_nodes

    def receive_control(self, message: Mapping[str, Any]) -> None:
        if message["type"] == "paths":
            self._answers.put(message["paths"] or {})

    def identify_files(self, node: graph.Node) -> list[str]:
        """Returns what files.identify returns on the sender's PC, whose files have the same content."""
        return sorted(filter(None, map(self._identities.get, files.list_references(node["inputs"].values()))))

    def read_defaults(self, node: str) -> Mapping[str, Any]:
        return self._defaults.get(node, {})

    def is_supplied(self, path: str) -> bool:
        """Returns whether a file is one of the running job's models."""
        return os.path.realpath(path) in map(os.path.realpath, self._paths.values())

    def admit(self, job: dict[str, Any], own_classes: frozenset[str], inputs: dict[str, bytes]) -> messages.JobRequest:
        """Returns the request for a messages.GuestJob, or raises Refused. It takes the converted files from inputs."""
        guest.check_job(job, self._classes | own_classes)
        prompt = job["prompt"]
        _check_code(prompt, own_classes, self.allows_all_nodes)
        self._supply_files(job)
        self._pickles.store(inputs)
        self._defaults = job["defaults"]
        names = {node["class_type"] for node in prompt.values()}
        if not self.follows_rule and (unlisted := names - guest.read_node_classes() - own_classes):
            raise Refused(f"the node {min(unlisted)} needs limits on reads, which the system does not enforce there")
        return {
            "type": "job",
            "id": job["id"],
            "epoch": f"{self._changes} {job['epoch']}",
            "prompt": prompt,
            "original": {node: dict(value) for node, value in prompt.items()},
            "targets": job["targets"],
            "extra_data": {},
            "inputs": job["inputs"],
            "sampled": job["sampled"],
            "final": job["final"],
            "saving": [],
            "unexpandable": list(prompt),
            "serves_rows": job["serves_rows"],
            "warms_up": job["warms_up"],
            "tries_steps": job["tries_steps"],
            "source_files": job["source_files"],
            "checked_code": job["checked_code"],
            "adoptable": job["adoptable"],
            "exported": job["exported"],
            "skipped_loaders": job["skipped_loaders"],
            "gpu_model": "",
            "torch_settings": job["torch_settings"],
            "replaced_code": job["replaced_code"],
            "returned": job["returned"],
            "direct_children": 0,  # A prompt of the owner's ComfyUI ends this process.
            "copy_growth_bytes": None,
        }

    def _list_folder(self, folder: str) -> dict[str, str]:
        """Returns the paths of the running job's files in a kind of folder, by their names."""
        kind = LEGACY_FOLDERS.get(folder, folder)
        return {name: path for name, path in self._paths.items() if kind in self._folders[name]}

    def _supply_files(self, job: dict[str, Any]) -> None:
        self._paths = {}
        self._identities = {}
        self._pickles.begin_job()
        fields = (("", job["files"]), (files.EMBEDDING_FOLDER, job["embeddings"]))
        wanted = {files.Reference(folder, name): file for folder, listed in fields for name, file in listed.items()}
        given = (value for node in job["prompt"].values() for value in node["inputs"].values())
        named = files.list_references(given, includes_prose=True)
        self._note_files({**dict.fromkeys(named), **wanted})
        paths = self._find_files(wanted, job["prompt"])
        models = {reference.name: path for reference, path in paths.items() if not reference.folder}
        guest.check_companions(job["prompt"], models)
        self._job_thread.allow_models([*paths.values(), *self._list_packs_models(job["prompt"])])
        models = {name: self._named_paths.link_file(name, path) for name, path in models.items()}
        embeddings = {each.name: (path, wanted[each]["digest"]) for each, path in paths.items() if each.folder}
        self._job_thread.run(functools.partial(self._copy_embeddings, embeddings))
        for name, path in models.items():
            self._pickles.allow(name, path, job["files"][name]["digest"])
        self._folders = {name: file["folders"] for name, file in job["files"].items()}
        self._paths = models
        on_sender = ((each, file) for each, file in wanted.items() if not file["digest"].startswith(guest.OFFERED))
        self._identities = {reference: file["identity"] for reference, file in on_sender}

    def _note_files(self, named: Mapping[files.Reference, messages.GuestFile | None]) -> None:
        has_changed = any(self._files.get(reference, file) != file for reference, file in named.items())
        if has_changed or len(self._files) > guest.MAX_FILES:
            self._changes += 1
            self._files = {}
        self._files.update(named)

    def _list_packs_models(self, prompt: graph.Prompt) -> list[str]:
        """Returns the files that a job's packs may find by themselves."""
        names = {node["class_type"] for node in prompt.values()} - guest.read_node_classes()
        has_pack = any(catalog.find_class_pack(nodes.NODE_CLASS_MAPPINGS[name]) for name in names & self._classes)
        return self._own_models.used.list_readable() if self._own_models and has_pack else []

    def _find_own_copy(self, reference: files.Reference, file: messages.GuestFile, prompt: graph.Prompt) -> str:
        own = None if reference.folder else self._own_models
        if path := own and own.find_copy(reference.name, file["digest"], file["folders"]):
            return path
        users = (node for node, value in prompt.items() if reference in files.list_references(value["inputs"].values()))
        advice = f"Copy it to the model folder {min(file['folders'], default='')} there"
        raise Refused(f"it lacks {reference.name} or has another version. {advice}", next(users, ""))

    def _find_files(
        self, wanted: Mapping[files.Reference, messages.GuestFile], prompt: graph.Prompt
    ) -> dict[files.Reference, str]:
        unsent = (guest.CONVERTED, guest.OWN)
        digests = {file["digest"] for file in wanted.values() if not file["digest"].startswith(unsent)}
        self._send_control({"type": "find", "digests": sorted(digests)})
        found = self._answers.get(timeout=ANSWER_SECONDS)
        paths = {}
        for reference, file in wanted.items():
            if file["digest"].startswith(guest.OWN):
                paths[reference] = self._find_own_copy(reference, file, prompt)
            elif file["digest"] not in digests:  # _copy_embeddings gives an embedding its name.
                name = "embedding.pt" if reference.folder else reference.name
                paths[reference] = self._named_paths.make_empty_file(name, file["digest"])
            elif found.get(file["digest"], "").lower().endswith(guest.list_extensions(file["digest"])):
                paths[reference] = found[file["digest"]]
            else:
                raise Refused(f"it has no verified copy of {reference.name}")
        return paths

    def _copy_embeddings(self, embeddings: Mapping[str, tuple[str, str]]) -> None:
        """Takes each one's path and digest. ComfyUI searches a folder, and Windows allows only administrators links."""
        shutil.rmtree(self._embeddings_folder, ignore_errors=True)
        for name, (path, digest) in embeddings.items():
            guest.check_embedding_file(name, path)
            is_pickle = path.lower().endswith(PICKLE_ENDINGS)
            endings = PICKLE_EMBEDDINGS if is_pickle else (guest.EMBEDDING_EXTENSION,)
            ending = "" if name.lower().endswith(endings) else endings[0]
            target = os.path.join(self._embeddings_folder, name + ending)
            os.makedirs(os.path.dirname(target), exist_ok=True)
            shutil.copyfile(path, target)
            self._pickles.allow(name, target, digest)

    def report_usage(self, is_working: bool) -> None:
        """Tells the agent which load and memory of the GPU are not those of the owner's programs."""
        has_context = comfy.model_management.get_torch_device().type != "cpu"
        gpu_bytes = memory.CONTEXT_BYTES + memory.measure_own_gpu_memory() if has_context else 0
        self._send_control({"type": "usage", "is_working": is_working, "gpu_bytes": gpu_bytes})


def _check_code(prompt: graph.Prompt, own_classes: frozenset[str], allows_packs: bool) -> None:
    """Raises Refused if one of this PC's packs has changed a node, which could then do more than its class."""
    for node, value in prompt.items():
        name = value["class_type"]
        if name not in nodes.NODE_CLASS_MAPPINGS:
            raise Refused(f"its ComfyUI lacks {graph.describe_node(prompt, node)}")
        cls = nodes.NODE_CLASS_MAPPINGS[name]
        is_packs_node = catalog.find_class_pack(cls) if allows_packs else catalog.has_only_its_packs_code(cls)
        is_known = pack_code.is_own_node(cls) or is_packs_node
        if not is_known and name not in own_classes and not moves.has_replacement(name):
            raise Refused(f"{graph.describe_node(prompt, node)} has another pack's code on that PC")
    for node, move in moves.find_moves(prompt, catalog.Catalog(Permissions(), Imports()).describe_host()).items():
        if move.is_wrapped:
            raise Refused(f"{graph.describe_node(prompt, node)} is changed by a node pack of that PC")
