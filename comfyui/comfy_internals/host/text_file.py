# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decodes the text files that users write."""

from __future__ import annotations

import json


def decode(raw: bytes) -> str:
    """Accepts UTF-8 and PowerShell's UTF-16, with or without a byte-order mark. Invalid bytes become U+FFFD.

    JSON's detection is exact for a text that begins with ASCII. A statistical one could misread a line of base64.
    """
    return raw.decode(json.detect_encoding(raw), errors="replace")
