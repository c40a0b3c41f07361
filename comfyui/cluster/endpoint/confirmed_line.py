# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Records which value of the setting distorch.connection the owner of a paired ComfyUI has confirmed.

Any visitor can write ComfyUI's settings, through several routes. No route of ComfyUI reaches this file, because it is
outside the folders of the user profiles. While it exists, every other value of the setting is ignored.
"""

from __future__ import annotations

import hashlib
import pathlib
from collections.abc import Callable

import folder_paths

from ...comfy_internals.host import private_file

FILE = "distorch-confirmed-line.txt"


def is_required() -> bool:
    """Returns whether another connection line needs the owner's confirmation."""
    return _find_file().exists()


def allows(setting: str, read_content: Callable[[str], bytes]) -> bool:
    """read_content returns the content of the file that a value names, which a visitor may be able to replace.

    It is called only for the confirmed value, because opening a visitor's path could block or reach another host.
    """
    try:
        digests = _find_file().read_bytes().split()
    except FileNotFoundError:
        return True
    except OSError:
        return False
    return digests[:1] == [hash_setting(setting).encode()] and digests[1:] == [_hash(read_content(setting)).encode()]


def write(setting: str, content: bytes) -> None:
    private_file.write(str(_find_file()), f"{hash_setting(setting)}\n{_hash(content)}\n")


def delete() -> None:
    _find_file().unlink(missing_ok=True)


def hash_setting(setting: str) -> str:
    return _hash(setting.encode(errors="surrogatepass"))


def _hash(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def _find_file() -> pathlib.Path:
    return pathlib.Path(folder_paths.get_user_directory(), FILE)
