# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

"""Writes the tensors of a PyTorch file as safetensors. Its argument and its last line of output are JSON.

It writes the format itself, one tensor at a time, because the Python may have nothing but PyTorch.
"""

from __future__ import annotations

import ctypes
import json
import os
import pickle
import re
import shutil
import sys
import zipfile
from collections.abc import Iterator
from typing import Any, BinaryIO

import torch

MIN_VERSION = (2, 6)  # before it, a file can run code despite weights_only (CVE-2025-32434)
# These are the keys of causal models, whose makers prefer different ones.
GENERATOR_KEYS = ("generator_ema", "generator", "generator_lora")
USUAL_KEYS = ("state_dict", "params_ema", "params", "model_state_dict", "model", "module")  # the best first
TRAINING_WRAPPERS = ("_fsdp_wrapped_module", "_checkpoint_wrapped_module", "_orig_mod")  # parts of tensor names
DTYPES = {
    **{f"torch.float{bits}": f"F{bits}" for bits in (16, 32, 64)},
    **{f"torch.int{bits}": f"I{bits}" for bits in (8, 16, 32, 64)},
    **{"torch.bfloat16": "BF16", "torch.uint8": "U8", "torch.bool": "BOOL"},
    **{"torch.float8_e4m3fn": "F8_E4M3", "torch.float8_e5m2": "F8_E5M2"},
}
USE_ANOTHER = "use a safetensors file of the same model"


class Refusal(Exception):
    """Its arguments are a kind of ptconvert.go and a message."""


def check_version() -> None:
    version = str(torch.__version__)
    if tuple(map(int, re.findall(r"\d+", version)[:2])) < MIN_VERSION or re.match(r"2\.6\.0(a|\.dev)", version):
        raise Refusal("python", f"PyTorch {version} can run code from a file even when it loads only weights")


def load(path: str) -> Any:
    """Returns a file's content. The file is mapped, so it may be larger than the RAM."""
    with open(path, "rb") as file:
        if file.read(4) != b"PK\x03\x04":  # recent versions refuse weights_only for the older format
            raise Refusal(
                "unsupported", f"only the format of PyTorch 1.6 and newer can be loaded safely; {USE_ANOTHER}"
            )
    try:
        with zipfile.ZipFile(path) as archive:
            if any(name.endswith("/constants.pkl") for name in archive.namelist()):
                raise pickle.UnpicklingError("TorchScript")
        return torch.load(path, map_location="cpu", weights_only=True, mmap=True)
    except pickle.UnpicklingError as e:
        name = re.search(r"(?<=GLOBAL )[\w.]+|^TorchScript", str(e))
        found = f" ({name[0]})" if name else ""
        raise Refusal("unsupported", f"it contains code or other objects than weights{found}; {USE_ANOTHER}") from None
    except Exception as e:
        raise Refusal("", f"PyTorch cannot read it ({e!r:.200}); if it is damaged, download it again") from None


def choose_key(content: dict[Any, Any], key: str) -> str:
    """Returns the entry that has the weights, or "" for the whole file."""
    groups = [name for name, value in content.items() if isinstance(name, str) and isinstance(value, dict) and value]
    if key and key not in groups:
        fix = f"set --key to one of {', '.join(groups)}" if groups else "omit --key"
        raise Refusal("request", f"it has no weights below {key}; {fix}")
    generators = [name for name in GENERATOR_KEYS if name in groups]
    if not key and len(generators) > 1:
        raise Refusal("request", f"it has several sets of weights; set --key to one of {', '.join(generators)}")
    return key or next((name for name in (*generators, *USUAL_KEYS) if name in groups), "")


def flatten(content: dict[Any, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yields the values of nested dictionaries, with dotted names."""
    for key, value in content.items():
        if isinstance(value, dict):
            yield from flatten(value, f"{prefix}{key}.")
        else:
            yield ".".join(part for part in f"{prefix}{key}".split(".") if part not in TRAINING_WRAPPERS), value


def collect_tensors(content: dict[Any, Any]) -> tuple[dict[str, torch.Tensor], list[str]]:
    """Returns the tensors by name, and the names of the other values."""
    tensors, omitted = {}, []
    for name, t in flatten(content):
        if not isinstance(t, torch.Tensor):
            omitted.append(name)
        elif name in tensors or name == "__metadata__":
            raise Refusal("unsupported", f"the tensor name {name} is not unique; {USE_ANOTHER}")
        elif str(t.dtype) not in DTYPES or t.layout != torch.strided or t.is_meta:
            raise Refusal(
                "unsupported", f"cannot store the tensor {name} ({t.dtype}, {t.layout}, {t.device}); {USE_ANOTHER}"
            )
        else:
            tensors[name] = t
    return tensors, omitted


def write(out: BinaryIO, tensors: dict[str, torch.Tensor], metadata: dict[str, str] | None) -> None:
    names = sorted(tensors, key=lambda name: -tensors[name].itemsize)  # so that every tensor is aligned
    header: dict[str, Any] = {"__metadata__": metadata} if metadata else {}
    size = 0
    for name in names:
        t = tensors[name]
        header[name] = {"dtype": DTYPES[str(t.dtype)], "shape": list(t.shape), "data_offsets": [size, size + t.nbytes]}
        size += t.nbytes
    if size > (free := shutil.disk_usage(os.path.dirname(os.path.abspath(out.name))).free):
        raise OSError(f"it needs {size >> 20} MiB, and the disk has {free >> 20} MiB free")
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    out.write(len(text).to_bytes(8, "little") + text)
    for name in names:
        t = tensors[name].detach().resolve_neg().contiguous()
        if t.nbytes:
            out.write((ctypes.c_char * t.nbytes).from_address(t.data_ptr()))
    out.flush()
    os.fsync(out.fileno())


def convert(request: dict[str, Any], out: BinaryIO) -> dict[str, Any]:
    content = load(request["input"])
    content = content if isinstance(content, dict) else {}
    key = choose_key(content, request["key"])
    tensors, omitted = collect_tensors(content[key] if key else content)
    if not tensors:
        raise Refusal("unsupported", "it has no named tensors; give the file of a model or a LoRA")
    write(out, tensors, request["metadata"])
    omitted = [str(name) for name in content if key and name != key] + omitted
    return {"key": key, "tensors": len(tensors), "file_bytes": out.tell(), "omitted": omitted}


def answer(request: dict[str, Any]) -> dict[str, Any]:
    try:
        check_version()
        with open(request["output"], "xb") as out:
            return {"result": convert(request, out)}
    except Refusal as e:
        return {"error": {"kind": e.args[0], "message": e.args[1]}}
    except OSError as e:
        return {"error": {"message": f"cannot write the output: {e}; choose another folder with --out"}}


if __name__ == "__main__":
    print("\n" + json.dumps(answer(json.loads(sys.argv[1]))))
