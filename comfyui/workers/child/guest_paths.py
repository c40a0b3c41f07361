# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Gives each file of a guest's job a path that ends in the job's name for it.

ComfyUI's code depends on that name. For example, a ControlNet whose name ends in _shuffle pools its outputs.
"""

from __future__ import annotations

import os
import re
import tempfile

from ...cluster.endpoint.remote_files import is_safe_name
from ...prompts import graph
from ...prompts.gaps import PICKLE_ENDINGS
from ..protocol import guest
from ..protocol.guest import Refused

WINDOWS_DEVICE = re.compile(r"(aux|con|conin\$|conout\$|nul|prn|(com|lpt)[0-9\xb9\xb2\xb3]) *\.", re.IGNORECASE)


class Paths:
    """Its paths stay valid and keep their content, because a cached model may read its file again."""

    def __init__(self) -> None:
        self._folder = tempfile.mkdtemp()

    def make_empty_file(self, name: str, digest: str) -> str:
        """Returns the path of a converted file. It is empty, so that no other reader gets the sender's bytes."""
        with open(path := self._choose_path(name, digest), "wb"):
            return path

    def link_file(self, name: str, path: str) -> str:
        """Returns the path, or a symbolic link to it if its file has another name. A link grants no further reads."""
        if os.path.basename(path) == _read_base_name(name):
            return path
        link = self._choose_path(name, path)
        try:
            if not os.path.islink(link):
                os.symlink(path, link)
        except OSError:  # Windows needs a privilege for that.
            raise Refused(f"it has {name} under another name. Give that file the same name on both PCs") from None
        return link

    def _choose_path(self, name: str, content: str) -> str:
        base = _read_base_name(name)
        if not is_safe_name(base, guest.FILE_EXTENSIONS + PICKLE_ENDINGS) or WINDOWS_DEVICE.match(base):
            raise Refused(f"{name} is no valid name for a file on every system. Rename it")
        folder = os.path.join(self._folder, graph.digest([base, content])[:32])
        os.makedirs(folder, exist_ok=True)
        return os.path.join(folder, base)


def _read_base_name(name: str) -> str:
    return name.replace("\\", "/").rpartition("/")[2]
