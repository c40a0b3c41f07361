# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Converts this PC's pickle files into plain data, because no pickle may travel to a guest.

Where that is impossible, a guest that allows all installed nodes may use its own copy of a pack's file.
"""

from __future__ import annotations

import hashlib
import os
import zipfile
from collections.abc import Collection, Container
from typing import NamedTuple

import torch

from ...comfy_internals.host import file_stamps
from ...node_outputs.outputs import pack_files
from ...prompts.gaps import LOCAL_ENDINGS, PICKLE_ENDINGS
from ...prompts.guests import MAX_CONVERTED_BYTES
from ..protocol import guest, payload

ADVICE = "Convert it to safetensors"

Version = tuple[str, tuple[int, ...]]  # A path and its stamp.


class Converted(NamedTuple):
    digest: str
    data: bytes  # A payload. It is empty if the guest has it already, or needs its own copy.


class Conversions:
    """Any thread may use it."""

    def __init__(self) -> None:
        self._digests: dict[Version, str] = {}  # It is replaced, and never changed.

    def convert(
        self, paths: Collection[str], known: Container[str] = (), of_packs: Container[str] = ()
    ) -> dict[str, Converted]:
        """Returns the results for those among some paths that may not travel. It raises guest.Refused.

        known has the digests that the guest has kept from its latest job. It may use its own copies of of_packs.
        """
        unsafe = (path for path in sorted(paths) if path.lower().endswith(guest.list_extensions(guest.OWN)))
        versions = [(path, file_stamps.stamp(path)) for path in unsafe]
        digests = self._digests
        kept = {
            each: Converted(digest, b"")
            for each in versions
            if (digest := digests.get(each, "")) in known or digest.startswith(guest.OWN) and each[0] in of_packs
        }
        _check_sizes([each[0] for each in versions if each not in kept and _is_read(each[0], each[0] in of_packs)])
        results = {each: kept.get(each) or _convert(each[0], each[0] in of_packs) for each in versions}
        # An ONNX file's stamp does not cover its external weights. pack_files caches the hash of each such file.
        reusable = (each for each in results if not each[0].lower().endswith(LOCAL_ENDINGS))
        digests = {**digests, **{each: results[each].digest for each in reusable}}
        self._digests = dict(list(digests.items())[-guest.MAX_FILES :])
        return {path: converted for (path, _), converted in results.items()}


def _check_sizes(paths: list[str]) -> None:
    if sum(map(os.path.getsize, paths)) > MAX_CONVERTED_BYTES:
        name = os.path.basename(max(paths, key=os.path.getsize))
        limit = MAX_CONVERTED_BYTES >> 20
        raise guest.Refused(f"{name} is the largest of this job's pickle files, which exceed {limit} MiB. {ADVICE}")


def _is_read(path: str, is_of_pack: bool) -> bool:
    """Returns whether this PC tries to convert a file."""
    is_pickle = path.lower().endswith(PICKLE_ENDINGS)
    return is_pickle and not (is_of_pack and os.path.getsize(path) > MAX_CONVERTED_BYTES)


def _convert(path: str, is_of_pack: bool) -> Converted:
    try:
        if _is_read(path, is_of_pack):
            return _read_pickle(path)
        raise guest.Refused(f"{os.path.basename(path)} is no safetensors or GGUF file")
    except guest.Refused:
        if not is_of_pack:
            raise
    return Converted(guest.OWN + pack_files.digest_file(path).hex(), b"")


def _read_pickle(path: str) -> Converted:
    name = os.path.basename(path)
    try:
        content = torch.serialization.load(path, map_location="cpu", weights_only=True, mmap=zipfile.is_zipfile(path))
        data = payload.encode(content, name)
    except Exception as error:  # A pickle's errors have many types.
        raise guest.Refused(f"{name} is damaged, or holds more than tensors and plain data. {ADVICE}") from error
    return Converted(guest.CONVERTED + hashlib.sha256(data).hexdigest(), data)
