# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""safetensors, the form of every body between this pack and a cluster.

The writer is deterministic: equal tensors and metadata give equal bytes, so a
digest of a file names its content. The reader checks names, dtypes and sizes
against the bytes before it makes a tensor.
"""

from __future__ import annotations

import ctypes
import io
import json
import math
from collections.abc import Iterator

import torch

DTYPES = {
    "F64": torch.float64,
    "F32": torch.float32,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
    "I64": torch.int64,
    "I32": torch.int32,
    "I16": torch.int16,
    "I8": torch.int8,
    "U8": torch.uint8,
    "BOOL": torch.bool,
}
NAMES = {v: k for k, v in DTYPES.items()}
# The dtypes that can be written to a file.
FILE_NAMES = {**NAMES, torch.float8_e4m3fn: "F8_E4M3", torch.float8_e5m2: "F8_E5M2", torch.complex64: "C64"}

HEADER_LIMIT = 16 << 20  # bytes of the JSON header
DIMENSIONS_LIMIT = 16
SKIP_BYTES = 1 << 20  # read at a time between tensors
CHUNK_BYTES = 4 << 20  # of a tensor that are copied, hashed or sent at a time


class Malformed(ValueError):
    """Bytes that are no safetensors file."""


def pack(tensors: dict, metadata: dict | None = None) -> bytearray:
    """Returns the file with these tensors (any device) and metadata (strings), keys sorted."""
    header, size = encode_header(tensors, metadata)
    out = bytearray(size)
    view, at = memoryview(out), len(header)
    view[:at] = header
    for chunk in iterate_data(tensors):
        view[at : at + len(chunk)] = chunk
        at += len(chunk)
    return out


def encode_header(tensors: dict, metadata: dict | None = None) -> tuple[bytes, int]:
    """Returns the bytes of a file that precede its data, and the size of the whole file."""
    header, at = {}, 0
    if metadata:
        header["__metadata__"] = {k: metadata[k] for k in sorted(metadata)}
    for name in sorted(tensors):
        t = tensors[name]
        if t.dtype not in FILE_NAMES:
            raise Malformed(f"tensor {name} is {t.dtype}, which cannot be sent to the cluster")
        size = t.numel() * t.element_size()
        header[name] = {"dtype": FILE_NAMES[t.dtype], "shape": list(t.shape), "data_offsets": [at, at + size]}
        at += size
    text = json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text, 8 + len(text) + at


def iterate_data(tensors: dict) -> Iterator[memoryview]:
    """Yields the data of a file in chunks of at most CHUNK_BYTES. Contiguous tensors on the CPU are not copied."""
    for name in sorted(tensors):
        yield from _iterate_tensor(tensors[name].detach())


def _iterate_tensor(t: torch.Tensor) -> Iterator[memoryview]:
    size = t.numel() * t.element_size()
    if size > CHUNK_BYTES:
        rows = CHUNK_BYTES * len(t) // size
        for part in t.split(rows) if rows else t.unbind():
            yield from _iterate_tensor(part)
    elif size:
        t = t.to("cpu").resolve_conj().resolve_neg().contiguous()
        yield memoryview(t.as_strided((t.numel(),), (1,)).view(torch.uint8).numpy())


def unpack(body) -> tuple[dict, dict]:
    """Tensors (on the CPU, copied) and metadata of a file, or Malformed."""
    return read(io.BytesIO(body).readinto, len(body))


def read(fill, length: int) -> tuple[dict, dict]:
    """Reads a file of length bytes from a stream. Returns its tensors, on the CPU, and its metadata.

    fill(view) must fill a memoryview with the next bytes, or raise. The bytes go directly into the
    tensors, so a large file is in memory only once. Raises Malformed for an invalid file.
    """
    if length < 8:
        raise Malformed(f"{length} bytes are too few for a safetensors file")
    n = int.from_bytes(_read_bytes(fill, 8), "little")
    if n > HEADER_LIMIT or 8 + n > length:
        raise Malformed(f"a header of {n} bytes in a file of {length}")
    try:
        header = json.loads(_read_bytes(fill, n))
    except ValueError as e:
        raise Malformed(f"the header is not JSON: {e}") from None
    if not isinstance(header, dict):
        raise Malformed("the header is not a JSON object")
    metadata = header.pop("__metadata__", {})
    if not isinstance(metadata, dict):
        raise Malformed("__metadata__ is not a JSON object")
    size = length - 8 - n
    entries = {name: _check_entry(name, entry, size) for name, entry in header.items()}
    tensors, at = {}, 0
    for name, (dtype, shape, begin, end) in sorted(entries.items(), key=lambda item: item[1][2:]):
        if begin < at and begin < end:
            raise Malformed(f"tensor {name} overlaps another one at byte {begin}")
        tensors[name] = t = torch.empty(shape, dtype=dtype, device="cpu")
        if begin < end:
            _skip(fill, begin - at)
            fill(memoryview((ctypes.c_char * (end - begin)).from_address(t.data_ptr())).cast("B"))
            at = end
    _skip(fill, size - at)
    return {name: tensors[name] for name in header}, metadata


def _read_bytes(fill, n: int) -> bytearray:
    data = bytearray(n)
    fill(memoryview(data))
    return data


def _skip(fill, n: int):
    for at in range(0, n, SKIP_BYTES):
        _read_bytes(fill, min(n - at, SKIP_BYTES))


def _check_entry(name, entry, size: int):
    """Returns a tensor's dtype, shape and byte range, which lies within size bytes of data."""
    try:
        dtype, shape, (begin, end) = DTYPES[entry["dtype"]], entry["shape"], entry["data_offsets"]
        sound = all(type(v) is int and v >= 0 for v in [*shape, begin, end])
    except (KeyError, TypeError, ValueError):
        sound = False
    if not sound or len(shape) > DIMENSIONS_LIMIT:
        raise Malformed(f"tensor {name}: entry {str(entry)[:200]}")
    if end - begin != math.prod(shape) * dtype.itemsize or end > size:
        raise Malformed(f"tensor {name}: {dtype} {shape} in bytes {begin} to {end} of {size}")
    return dtype, shape, begin, end
