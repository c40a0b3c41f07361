# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps an error in the driver or in a hook from failing ComfyUI's prompt."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator

log = logging.getLogger("distorch")


@contextlib.contextmanager
def logging_errors() -> Iterator[None]:
    """It must not surround a node, whose errors ComfyUI has to see."""
    try:
        yield
    except Exception:
        log.exception("distorch: sampling ahead failed; ComfyUI computes the prompt itself")
