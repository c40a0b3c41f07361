# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Converts this PC's pickle files into plain data, because no pickle may travel to a guest."""

from __future__ import annotations

import hashlib
import os
import zipfile
from collections.abc import Collection, Container
from typing import NamedTuple

import torch

from ...comfy_internals.host import file_stamps
from ...prompts.guests import MAX_CONVERTED_BYTES
from ..protocol import guest, payload

ADVICE = "Convert it to safetensors"

Version = tuple[str, tuple[int, ...]]  # A path and its stamp.


class Converted(NamedTuple):
    digest: str
    data: bytes  # A payload. It is empty if the guest has it already.


class Conversions:
    """Any thread may use it."""

    def __init__(self) -> None:
        self._digests: dict[Version, str] = {}  # It is replaced, and never changed.

    def convert(self, paths: Collection[str], known: Container[str] = ()) -> dict[str, Converted]:
        """Returns the results for the pickle files among some paths. It raises guest.Refused.

        known has the digests that the guest has kept from its latest job.
        """
        pickles = (path for path in sorted(paths) if path.lower().endswith(guest.PICKLE_EXTENSIONS))
        versions = [(path, file_stamps.stamp(path)) for path in pickles]
        digests = self._digests
        kept = {each: Converted(digests[each], b"") for each in versions if each in digests and digests[each] in known}
        _check_sizes([each[0] for each in versions if each not in kept])
        results = {each: kept.get(each) or _convert(each[0]) for each in versions}
        digests = {**digests, **{each: converted.digest for each, converted in results.items()}}
        self._digests = dict(list(digests.items())[-guest.MAX_FILES :])
        return {path: converted for (path, _), converted in results.items()}


def _check_sizes(paths: list[str]) -> None:
    if sum(map(os.path.getsize, paths)) > MAX_CONVERTED_BYTES:
        name = os.path.basename(max(paths, key=os.path.getsize))
        limit = MAX_CONVERTED_BYTES >> 20
        raise guest.Refused(f"{name} is the largest of this job's pickle files, which exceed {limit} MiB. {ADVICE}")


def _convert(path: str) -> Converted:
    name = os.path.basename(path)
    try:
        content = torch.serialization.load(path, map_location="cpu", weights_only=True, mmap=zipfile.is_zipfile(path))
        data = payload.encode(content, name)
    except Exception as error:  # A pickle's errors have many types.
        raise guest.Refused(f"{name} is damaged, or holds more than tensors and plain data. {ADVICE}") from error
    return Converted(guest.CONVERTED + hashlib.sha256(data).hexdigest(), data)
