# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Takes the place of torch.load in a guest. ComfyUI's loaders call that for any file that is no safetensors."""

from __future__ import annotations

import hashlib
import os
import tempfile
from typing import Any

import torch

from ...comfy_internals.host import values
from ...node_outputs.outputs import pack_files
from ...prompts.gaps import PICKLE_ENDINGS
from ..protocol import guest
from ..protocol.guest import Refused

MIN_TORCH_VERSION = (2, 6)  # In earlier versions, a file can bypass weights_only.


class Pickles:
    """The pickle files of the running job. Only one thread at a time may use it."""

    def __init__(self, used_files: pack_files.UsedFiles | None) -> None:
        """With used_files, a pack loads the files of this PC as it does in its owner's ComfyUI."""
        self._used_files = used_files
        self._original = torch.load
        self._folder = tempfile.mkdtemp()
        self._digests: dict[str, str] = {}  # By real path.
        self._stored: dict[str, str] = {}  # The paths of the converted files' content, by their digests.

    def begin_job(self) -> None:
        self._digests = {}

    def allow(self, name: str, path: str, digest: str) -> None:
        """Lets the job load a path, if that is a converted file or one of this PC's pickle files."""
        endings = guest.list_extensions(guest.OWN) if digest.startswith(guest.OWN) else PICKLE_ENDINGS
        if not path.lower().endswith(endings):
            return
        version = tuple(map(int, torch.__version__.split(".")[:2]))
        if not digest.startswith((guest.CONVERTED, guest.OWN)) and version < MIN_TORCH_VERSION:
            raise Refused(f"its PyTorch is too old to load {name} safely. Update PyTorch there")
        self._digests[os.path.realpath(path)] = digest

    def store(self, inputs: dict[str, bytes]) -> None:
        """Moves the converted files from a job's new inputs to the disk, and deletes those that the job does not name.

        It raises Refused for a missing or damaged one, because ComfyUI would silently skip such an embedding.
        """
        wanted = {digest for digest in self._digests.values() if digest.startswith(guest.CONVERTED)}
        for digest in self._stored.keys() - wanted:
            os.remove(self._stored.pop(digest))
        for digest in [digest for digest in inputs if digest.startswith(guest.CONVERTED)]:
            data = inputs.pop(digest)
            if digest in wanted - self._stored.keys() and digest == guest.CONVERTED + hashlib.sha256(data).hexdigest():
                with tempfile.NamedTemporaryFile(dir=self._folder, delete=False) as file:
                    file.write(data)
                self._stored[digest] = file.name
        if wanted - self._stored.keys():
            raise Refused("a job lacks the content of a converted file")

    def load(self, f: Any, map_location: Any = None, *args: Any, **kwargs: Any) -> Any:
        """f is a path or an open file. A converted file's tensors are on the CPU."""
        path = f if isinstance(f, (str, os.PathLike)) else getattr(f, "name", None)
        path = os.path.abspath(path) if isinstance(path, (str, os.PathLike)) else ""
        digest = self._digests.get(os.path.realpath(path), "") if path else ""
        if digest.startswith(guest.OWN) or not digest and self._used_files and self._used_files.note(path):
            return self._original(f, map_location, *args, **kwargs)
        if not digest:
            raise Refused("a job may not load a pickle file that it does not name")
        if digest.startswith(guest.CONVERTED):
            with open(self._stored[digest], "rb") as file:
                return values.read(file.readinto, os.fstat(file.fileno()).st_size, torch.device("cpu"))
        return torch.serialization.load(f, map_location, weights_only=True, mmap=kwargs.get("mmap"))
