# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the model files of a guest's own PC that packs may load, if its owner has allowed all installed nodes."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from ...node_outputs.outputs import pack_files
from ..protocol import guest


class OwnModels(NamedTuple):
    used: pack_files.UsedFiles  # The files that packs find by themselves.
    folders: Mapping[str, Sequence[str]]  # The owner's model folders, by kind.

    def find_copy(self, name: str, digest: str, kinds: Iterable[str]) -> str:
        """Returns the path of a file with a name's last part and a digest of guest.OWN, or "". A name is no path."""
        base = name.replace("\\", "/").rpartition("/")[2]
        folders = {folder for kind in kinds for folder in self.folders.get(kind, ())}
        for path in (path for folder in sorted(folders) for path in pack_files.list_models(folder)):
            with contextlib.suppress(OSError):
                if os.path.basename(path) == base and guest.OWN + pack_files.digest_file(path).hex() == digest:
                    return path
        return ""
