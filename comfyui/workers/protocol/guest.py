# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What a PC may ask of a guest on another PC. The sender follows these rules, and the guest enforces them.
check_report has the rules for the other direction.

The guest loads this file before it imports PyTorch, outside its package. So its top level imports only the standard
library.
"""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Container, Mapping
from typing import Any

# Two PCs' packs work together if this is equal. Raise it if a message changes its form or its meaning, or if a
# guest's results would no longer be ComfyUI's. Other changes at most give a node another key, so it is not adopted.
PROTOCOL_VERSION = 13
NODES_FILE = os.path.join(os.path.dirname(os.path.abspath(__file__)), "guest_nodes.txt")
FILE_EXTENSIONS = (".safetensors", ".sft", ".gguf")
# A job may name a pickle file only if its digest has one of these prefixes. No such file travels.
OFFERED = "offer:"  # The guest's own PC has it in a model folder.
CONVERTED = "converted:"  # The sender has read it, and the job's input with this digest has its content as plain data.
OWN = "own:"  # The guest's own PC must have the same content. This also allows LOCAL_ENDINGS, and needs all nodes.
EMBEDDING_EXTENSION = ".safetensors"  # ComfyUI reads every other embedding as a pickle.
MAX_EMBEDDING_BYTES = 16 << 20  # A guest copies each one for each job.
MAX_NODES = 1000  # This limit and the next three apply to each job.
MAX_FILES = 256
MAX_INPUTS = 256
MAX_INPUT_BYTES = 2 << 30
MAX_NAME_CHARACTERS = 1024
MAX_REPLACED_FUNCTIONS = 10_000
MAX_DEPTH = 16  # It limits the nesting of a node's inputs.
MAX_REPORTS = 100_000  # It limits a job's nodes and the parts of its results together.
MAX_TEXT_CHARACTERS = 1 << 16  # It limits an error or a traceback.
# The fields of each message that the sender accepts about its job. A list has names of nodes.
REPORTS: dict[str, dict[str, type]] = {
    "active": {"passed": list},
    "progress": {"node": str, "value": float, "total": float},
    "step": {"node": str},
    "node": {"node": str, "result": str},
    "executed": {"node": str},
    "part": {"name": str, "size": int, "number": int, "is_last": bool, "is_reusable": bool},
    "rows": {"call": int},
    "discarded": {"reason": str},
    "computed": {},
    "end": {"failed_node": str, "finished": list},
}
# These flags of ComfyUI change weights or precision, so they are the sender's. All others are the guest's own.
PRECISION_FLAGS = tuple(
    "force_fp32 force_fp16 fp32_unet fp64_unet bf16_unet fp16_unet fp8_e4m3fn_unet fp8_e5m2_unet fp8_e8m0fnu_unet "
    "fp16_vae fp32_vae bf16_vae fp8_e4m3fn_text_enc fp8_e5m2_text_enc fp16_text_enc fp32_text_enc bf16_text_enc "
    "fp16_intermediates supports_fp8_compute use_sage_attention use_ck_attention force_upcast_attention "
    "dont_upcast_attention deterministic".split()
)
FAST_FEATURES = ("autotune", "cublas_ops", "fp16_accumulation", "fp8_matrix_mult")  # The values of --fast.
_DIGEST = re.compile(r"[0-9A-Za-z:-]{1,128}")


class Refused(ValueError):
    """A message breaks the rules. The text is a clause."""

    def __init__(self, text: str, node: str = "") -> None:
        """node is set if a job without that node could be accepted."""
        super().__init__(text)
        self.node = node


@functools.cache
def read_node_classes() -> frozenset[str]:
    with open(NODES_FILE, encoding="utf-8") as file:
        return frozenset(line.strip() for line in file if line.strip() and not line.startswith("#"))


def check_hello(message: dict[str, Any]) -> None:
    """Raises Refused unless the first message is a messages.Hello."""
    if message.get("type") != "hello":
        raise Refused("the first message is no greeting")
    _read(message, "kind", str)
    for field, allowed in (("flags", PRECISION_FLAGS), ("fast", FAST_FEATURES)):
        for name in _read_names(message, field, len(allowed)):
            if name not in allowed:
                raise Refused(f"the flag {name} is not accepted")


def check_envelope(message: dict[str, Any]) -> None:
    """Raises Refused unless a later message has a known type, and the fields by which it is routed."""
    kind = message.get("type")
    if kind in ("job", "cancel", "watch"):
        _read(message, "id", int)
    elif kind == "input":
        _check_digest(message.get("digest"))
    elif kind == "reply":
        _read(message, "call", int)
        if message.setdefault("error", None) is not None:
            _read(_read(message, "error", dict), "text", str)
    elif kind != "unload":
        raise Refused("a message has an unknown type")


def check_inputs(sizes: list[int]) -> None:
    """Raises Refused if the payloads before a job are too many or too large."""
    if len(sizes) > MAX_INPUTS or sum(sizes) > MAX_INPUT_BYTES:
        raise Refused(f"a job has more than {MAX_INPUTS} inputs, or more than {MAX_INPUT_BYTES >> 30} GiB of them")


def check_job(job: dict[str, Any], classes: Container[str]) -> None:
    """Raises Refused unless a messages.GuestJob is valid, and has only nodes of these classes."""
    prompt = _read(job, "prompt", dict)
    if len(prompt) > MAX_NODES:
        raise Refused(f"a job has more than {MAX_NODES} nodes")
    for node in prompt.values():
        _check_node(node, prompt, classes)
    for field in ("epoch", "checked_code"):
        _read(job, field, str)
    for field in ("serves_rows", "warms_up", "tries_steps"):
        _read(job, field, bool)
    _read(job, "torch_settings", dict)
    replaced = _read(job, "replaced_code", dict)
    for texts in (replaced.keys(), replaced.values()):
        _check_names(list(texts), "replaced_code", MAX_REPLACED_FUNCTIONS)
    for digest in (*_read_names(job, "inputs", MAX_INPUTS), *_read(job, "source_files", dict).values()):
        _check_digest(digest)
    fields = ("targets", "sampled", "final", "skipped_loaders")
    named = [node for field in fields for node in _read_names(job, field, MAX_NODES)]
    if job.setdefault("adoptable", None) is not None:
        named += _read_names(job, "adoptable", MAX_NODES)
    for field in ("returned", "exported"):
        by_node = _read(job, field, dict)
        if not all(type(listed) is list and all(type(each) is int for each in listed) for listed in by_node.values()):
            raise Refused(f"the field {field} is malformed")
        named += by_node
    for node, defaults in _read(job, "defaults", dict).items():
        if type(defaults) is not dict or not all(type(each) in (bool, int, float, str) for each in defaults.values()):
            raise Refused("the field defaults is malformed")
        named.append(node)
    if not prompt.keys() >= set(named):
        raise Refused("a job names a node that it lacks")
    _check_files(_read(job, "files", dict), _read(job, "embeddings", dict), job["inputs"])


def check_embedding_name(name: str) -> None:
    """Raises Refused unless a name stays inside a folder, on every system."""
    parts = re.split(r"[/\\]", name)
    if len(name) > MAX_NAME_CHARACTERS or re.search("[:\0]", name) or not all(part.strip(". ") for part in parts):
        raise Refused(f"the embedding {name[:MAX_NAME_CHARACTERS]} is outside the folders of embeddings")


def check_embedding_file(name: str, path: str) -> None:
    from ...prompts.gaps import PICKLE_ENDINGS

    if not path.lower().endswith((EMBEDDING_EXTENSION, *PICKLE_ENDINGS)):
        raise Refused(f"the embedding {name} is no safetensors or PyTorch file. Convert it")
    if os.path.getsize(path) > MAX_EMBEDDING_BYTES:
        raise Refused(f"the embedding {name} has more than {MAX_EMBEDDING_BYTES >> 20} MiB")


def check_companions(prompt: Mapping[str, Any], paths: Mapping[str, str]) -> None:
    """Raises Refused if a loader may also open a file that the job does not name. paths are by the job's names.

    ComfyUI-GGUF looks for an mmproj file beside a text encoder, and silently continues without one.
    """
    loaders = (node for node in prompt.values() if node["class_type"].endswith("CLIPLoaderGGUF"))
    for name in (value for node in loaders for value in node["inputs"].values() if type(value) is str):
        if name in paths and name.lower().endswith(".gguf"):
            beside = map(str.lower, os.listdir(os.path.dirname(paths[name])))
            if any("mmproj" in other and other.endswith(".gguf") for other in beside):
                raise Refused(f"{name} may use an mmproj file in its folder. If it needs none, move it to another one")


def check_report(message: dict[str, Any], nodes: Container[str]) -> None:
    """Raises Refused unless a guest's message of a type in REPORTS is valid for a job with these nodes."""
    for field, kind in REPORTS[message["type"]].items():
        if kind is list:
            message[field] = [node for node in _read_names(message, field, 16 * MAX_NODES) if node in nodes]
        elif kind is float:
            _check_number(message.get(field))
        elif len(str(_read(message, field, kind))) > MAX_NAME_CHARACTERS:
            raise Refused(f"the field {field} is too long")
        elif kind is int and message[field] < 0 or field == "node" and message[field] not in nodes:
            raise Refused(f"the field {field} is malformed")
    if message["type"] == "end" and (failure := message.setdefault("failure", None)) is not None:
        for field in ("stage", "summary", "error", "traceback"):
            failure[field] = _read(_read(message, "failure", dict), field, str)[:MAX_TEXT_CHARACTERS]


def _check_number(value: Any) -> None:
    if type(value) not in (int, float) or not 0 <= value < 1 << 32:  # That also excludes NaN.
        raise Refused("a number is malformed")


def _check_node(node: Any, prompt: dict[str, Any], classes: Container[str]) -> None:
    if type(node) is not dict or node.keys() != {"class_type", "inputs"}:
        raise Refused("a node has other fields than class_type and inputs")
    name = _read(node, "class_type", str)
    if name not in classes:
        raise Refused(f"the node class {name[:MAX_NAME_CHARACTERS]} is not accepted")
    for value in _read(node, "inputs", dict).values():
        _check_depth(value, MAX_DEPTH)
        is_link = type(value) is list and len(value) == 2 and type(value[0]) is str
        if is_link and (value[0] not in prompt or type(value[1]) is not int or value[1] < 0):
            raise Refused("an input is linked to an output that the job lacks")


def _check_depth(value: Any, depth: int) -> None:
    if type(value) in (dict, list):
        if not depth:
            raise Refused("an input is nested too deeply")
        for inner in value.values() if type(value) is dict else value:
            _check_depth(inner, depth - 1)


def _check_files(files: dict[str, Any], embeddings: dict[str, Any], inputs: Container[str]) -> None:
    if len(files) + len(embeddings) > MAX_FILES:
        raise Refused(f"a job has more than {MAX_FILES} files")
    for name in embeddings:
        check_embedding_name(name)
    for file in (*files.values(), *embeddings.values()):
        for field in ("digest", "identity"):
            _check_digest(file.get(field) if type(file) is dict else None)
        _read_names(file, "folders", MAX_FILES)
        if file["digest"].startswith(CONVERTED) and file["digest"] not in inputs:
            raise Refused("a job lacks the content of a converted file")
    for name, file in files.items():
        if len(name) > MAX_NAME_CHARACTERS or not name.lower().endswith(list_extensions(file["digest"])):
            raise Refused(f"{name[:MAX_NAME_CHARACTERS]} is no safetensors or GGUF file")


def list_extensions(digest: str) -> tuple[str, ...]:
    """Returns the endings that a file with a digest may have."""
    from ...prompts.gaps import LOCAL_ENDINGS, PICKLE_ENDINGS

    if digest.startswith(CONVERTED):
        return PICKLE_ENDINGS
    if digest.startswith(OWN):
        return PICKLE_ENDINGS + LOCAL_ENDINGS
    return FILE_EXTENSIONS + PICKLE_ENDINGS if digest.startswith(OFFERED) else FILE_EXTENSIONS


def _check_digest(value: Any) -> None:
    if type(value) is not str or not _DIGEST.fullmatch(value):
        raise Refused("a digest is malformed")


def _read(message: dict[str, Any], field: str, kind: type) -> Any:
    if type(message.get(field)) is not kind:
        raise Refused(f"the field {field} is missing or malformed")
    return message[field]


def _read_names(message: dict[str, Any], field: str, max_count: int) -> list[str]:
    return _check_names(_read(message, field, list), field, max_count)


def _check_names(names: list[Any], field: str, max_count: int) -> list[str]:
    if len(names) > max_count or not all(type(name) is str and len(name) <= MAX_NAME_CHARACTERS for name in names):
        raise Refused(f"the field {field} is too long or malformed")
    return names
