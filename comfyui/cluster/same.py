# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Whether a file of this ComfyUI is a model of the cluster.

The coordinator's ComfyUI API puts the cluster's model in the place of a file that a
client names. It goes by paths and sizes, which fine-tunes may have in common; the
content decides, by the id that agents give a file: BLAKE3 of its header and of the
beginning of each tensor.
"""

from __future__ import annotations

import json
import math
import os
import struct
import sys
import zipfile

import folder_paths

from ..errors import ClusterError, NeedsLocalModel

LABEL = b"distorch quick id 1"
PREFIX = 64 << 10  # bytes of each tensor
HEADER_LIMIT = 100_000_000
ZIP_START = b"PK\x03\x04"
READ_ERRORS = (OSError, ValueError, LookupError, TypeError, AttributeError, struct.error)  # of a damaged file
# Tensor types of GGUF: elements and bytes of a block.
GGML = {
    **{0: (1, 4), 1: (1, 2), 24: (1, 1), 25: (1, 2), 26: (1, 4), 27: (1, 8), 28: (1, 8), 30: (1, 2)},
    **{2: (32, 18), 3: (32, 20), 6: (32, 22), 7: (32, 24), 8: (32, 34), 20: (32, 18), 39: (32, 17)},
    **{10: (256, 84), 11: (256, 110), 12: (256, 144), 13: (256, 176), 14: (256, 210), 23: (256, 136)},
}

_known: dict[tuple, str] = {}  # ids by path, size, times and inode


def check(file: str, model: dict):
    """Refuses the cluster's model where file, FOLDER/NAME as ComfyUI's loaders have it, is another."""
    name, found = file.partition("/")[2], identify_local(file)
    if found and found != model.get("id"):
        raise NeedsLocalModel(f"{name} in this ComfyUI differs from the cluster's {model.get('name')}; use a local MODEL")


def identify_local(file: str) -> str:
    """Returns the id of FOLDER/NAME in this ComfyUI, or "" if it has no such file."""
    folder, _, name = file.partition("/")
    path = folder_paths.get_full_path(folder, name) if name else None
    return identity(path) if path else ""


def identity(path: str) -> str:
    """The id of a safetensors or GGUF file; empty for others and for what cannot be read."""
    try:
        at = os.stat(path)
        key = (path, at.st_size, at.st_mtime_ns, at.st_ctime_ns, at.st_ino)  # A copy may keep the size and mtime.
        if key not in _known:
            with open(path, "rb") as f:
                _known[key] = _identity(f, at.st_size)
        return _known[key]
    except READ_ERRORS:
        return ""


def is_complete(path: str) -> bool:
    """Returns False for a model file that ends before its last tensor, as it does while it is being written."""
    try:
        size = os.path.getsize(path)
        with open(path, "rb") as f:
            start = f.read(4)
            f.seek(0)
            if start == b"GGUF":
                tensors = _gguf(f)[2]
            elif path.lower().endswith((".safetensors", ".sft")):
                tensors = _safetensors(f, size)[2]
            else:  # PyTorch writes a ZIP archive, whose directory comes last.
                return zipfile.is_zipfile(f) if start == ZIP_START else size > 0
        return all(at + length <= size for at, length in tensors.values())
    except READ_ERRORS:
        return False


def list_tensors(path: str) -> list[str]:
    """Returns the names in the header of a safetensors or GGUF file, or nothing for any other or an unreadable file."""
    try:
        with open(path, "rb") as f:
            is_gguf = f.read(4) == b"GGUF"
            f.seek(0)
            return list((_gguf(f) if is_gguf else _safetensors(f, os.path.getsize(path)))[2])
    except READ_ERRORS:
        return []


def _identity(f, size: int) -> str:
    start = f.read(8)
    f.seek(0)
    label, end, tensors = _gguf(f) if start[:4] == b"GGUF" else _safetensors(f, size)
    f.seek(0)
    parts = [_sized(label), _sized(f.read(end)), struct.pack("<Q", size)]
    for at, length in sorted(tensors.values()):
        f.seek(at)
        parts.append(_sized(f.read(min(length, PREFIX))))
    return _hash(b"".join(parts))


def _safetensors(f, size: int):
    """Its label, the end of its header, and each tensor's offset and length by its name."""
    (n,) = struct.unpack("<Q", f.read(8))
    if n > min(size, HEADER_LIMIT):
        raise ValueError("no safetensors file")
    header = json.loads(f.read(n))
    header.pop("__metadata__", None)
    places = {name: t["data_offsets"] for name, t in header.items()}
    return LABEL, 8 + n, {name: (8 + n + begin, end - begin) for name, (begin, end) in places.items()}


def _gguf(f):
    """The same of a GGUF file."""

    def number(form: str):
        return struct.unpack("<" + form, f.read(struct.calcsize("<" + form)))[0]

    def text() -> bytes:
        if (n := number("Q")) > HEADER_LIMIT:
            raise ValueError("no GGUF file")
        return f.read(n)

    def value(kind: int):
        if kind == 8:
            return text()
        if kind == 9:
            kind, count = number("I"), number("Q")
            return [value(kind) for _ in range(count)]
        return number("BbHhIif?__Qqd"[kind])

    f.read(8)
    tensors, pairs = number("Q"), number("Q")
    known = {text(): value(number("I")) for _ in range(pairs)}
    found = {}
    for _ in range(tensors):
        name = text().decode(errors="surrogateescape")
        count = math.prod(number("Q") for _ in range(number("I")))
        elements, size = GGML[number("I")]
        found[name] = number("Q"), count // elements * size
    step = known.get(b"general.alignment", 32)
    data = -(-f.tell() // step) * step
    return LABEL + b" gguf", f.tell(), {name: (data + at, size) for name, (at, size) in found.items()}


def _sized(b: bytes) -> bytes:
    return struct.pack("<Q", len(b)) + b


def _hash(data: bytes) -> str:
    """Imports blake3 late, so that the pack also loads in a ComfyUI from before that requirement."""
    try:
        from blake3 import blake3
    except ImportError:
        command = f'"{sys.executable}" -m pip install blake3'
        raise ClusterError(f"comparing model files needs the Python package blake3; run {command}", "internal") from None
    return blake3(data).hexdigest()
