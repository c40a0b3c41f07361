# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps the origins of samplings in a file. It holds only digests, the GPUs' names and keys, and a random salt."""

from __future__ import annotations

import json
import logging
import os
import secrets
from typing import Any

import folder_paths

from ...host import private_file
from ..core.placement.origins import MAX_ORIGINS, Origin, StoredOrigins
from ..core.placement.routes import Engine

log = logging.getLogger("distorch")

FILE = "distorch-samplings.json"  # It is in ComfyUI's user directory.
VERSION = 1
MAX_FILE_BYTES = 4 << 20
SALT_BYTES = 16


def find_path() -> str:
    return os.path.join(folder_paths.get_user_directory(), FILE)


def read() -> StoredOrigins:
    """Returns no origins, and a new salt, if the file is missing or damaged."""
    try:
        with open(find_path(), "rb") as file:
            return parse(json.loads(file.read(MAX_FILE_BYTES)))
    except FileNotFoundError:
        pass
    except (AttributeError, LookupError, OSError, RecursionError, TypeError, ValueError) as error:
        text = "distorch: cannot read %s (%r). To repeat an earlier image, choose its GPU in the distorch tab"
        log.warning(text, find_path(), error)
    return StoredOrigins(secrets.token_hex(SALT_BYTES), {})


def format_content(stored: StoredOrigins) -> dict[str, Any]:
    numbers = {origin: number for number, origin in enumerate(dict.fromkeys(stored.by_sampling.values()))}
    return {
        "version": VERSION,
        "salt": stored.salt,
        "origins": [[each.key, each.name, each.engine.value, *filter(None, [each.shares])] for each in numbers],
        "samplings": {digest: numbers[origin] for digest, origin in stored.by_sampling.items()},
    }


def write(stored: StoredOrigins) -> None:
    try:
        private_file.write(find_path(), json.dumps(format_content(stored)))
    except OSError as error:
        text = (
            "distorch: cannot write %s (%s). Make its folder writable, so that images can be repeated after a restart"
        )
        log.warning(text, find_path(), error)


def parse(content: Any) -> StoredOrigins:
    if content["version"] != VERSION:
        raise ValueError(f"it has version {content['version']!r}")
    listed = content["origins"]
    origins = [Origin(str(key), str(name), Engine(engine), *map(str, shares)) for key, name, engine, *shares in listed]
    samplings = list(content["samplings"].items())[-MAX_ORIGINS:]
    return StoredOrigins(str(content["salt"]), {digest: origins[number] for digest, number in samplings})
