# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps the origins of samplings in a file. It holds only digests, the GPUs' names and keys, and a random salt."""

from __future__ import annotations

import secrets
from typing import Any

from ...comfy_internals.host.json_file import JsonFile
from ...scheduler.placement.origins import MAX_ORIGINS, Origin, StoredOrigins
from ...scheduler.placement.routes import Engine

FILE = JsonFile("distorch-samplings.json", "the GPUs of earlier images")
SALT_BYTES = 16


def read() -> StoredOrigins:
    """Returns no origins, and a new salt, if the file is missing or damaged."""
    return FILE.read(parse) or StoredOrigins(secrets.token_hex(SALT_BYTES), {})


def format_content(stored: StoredOrigins) -> dict[str, Any]:
    numbers = {origin: number for number, origin in enumerate(dict.fromkeys(stored.by_sampling.values()))}
    return {
        "salt": stored.salt,
        "origins": [[each.key, each.name, each.engine.value, *filter(None, [each.shares])] for each in numbers],
        "samplings": {digest: numbers[origin] for digest, origin in stored.by_sampling.items()},
    }


def write(stored: StoredOrigins) -> None:
    FILE.write(format_content(stored))


def _parse_origin(key: Any, name: Any, engine: Any, shares: Any = "") -> Origin:
    """The engine "video" is gone. Such a video returns to all GPUs together, and its shares make the history warn."""
    if engine == "video":
        return Origin(str(key), str(name), Engine.MIXED, "unknown")
    return Origin(str(key), str(name), Engine(engine), str(shares))


def parse(content: Any) -> StoredOrigins:
    origins = [_parse_origin(*fields) for fields in content["origins"]]
    samplings = list(content["samplings"].items())[-MAX_ORIGINS:]
    return StoredOrigins(str(content["salt"]), {digest: origins[number] for digest, number in samplings})
