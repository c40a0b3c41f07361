# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Removes secrets, paths, addresses and the words of prompts from an error's text. It imports nothing of ComfyUI."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any

MAX_CHARACTERS = 2000
MIN_FRAGMENT = 5  # letters of a prompt's word that are recognised after an error has truncated it
REMOVED = "[…]"
COMMON_WORDS = {
    "a",
    "an",
    "and",
    "at",
    "for",
    "has",
    "in",
    "is",
    "it",
    "no",
    "not",
    "of",
    "on",
    "or",
    "the",
    "to",
    "with",
}
MODEL_FILE = re.compile(r"[^\n,]{1,250}\.(safetensors|sft|gguf|ckpt|pth?)", re.IGNORECASE)
WORD = re.compile(r"[^\W_]+")
PRIVATE = r"""distorch(-join-)?\d+\.[\w.=+/-]{8,}
    | -----BEGIN[\s\S]*?(-----END[A-Z\ ]*-----|$)
    | \b(bearer|basic)\ [\w.=+/-]{8,}
    | (token|secret|password|api[_-]?key)(=|:\ )\S+
    | \w+://\S+
    | (?=[a-z+=]*\d)[a-z0-9+=]{24,}                              # a key of an unknown kind
    | (?<![\w.])([a-z]:[/\\]|\\\\|~?/(?!v1/))[^:;\n]*[/\\][^\s:;]*  # a path, whose folders may have spaces
    | \b\d{1,3}(\.\d{1,3}){3}\b | (?<![\w:])[0-9a-f]{1,4}(:[0-9a-f]{0,4}){3,7}
    """
QUOTED = r"""(?<!\w)b?('(\\.|[^'\\])*('|$)|"(\\.|[^"\\])*("|$))"""  # a node may have generated such a value
FLAGS = re.IGNORECASE | re.VERBOSE


def redact(
    text: str, prompts: Iterable[dict[str, Any]] = (), secrets: Iterable[str] = (), keeps_quotes: bool = False
) -> str:
    """Removes each word that a text input of the prompts has, because an error may quote any part of such an input.

    keeps_quotes is for the text of a process that has never seen a prompt. It quotes only names from the code.
    """
    for secret in filter(None, secrets):
        text = text.replace(secret, REMOVED)
    inputs = [node.get("inputs") for prompt in prompts for node in prompt.values()]
    private = " ".join(value for value in _find_texts(inputs) if not MODEL_FILE.fullmatch(value)).casefold()
    words = set(WORD.findall(private)) - COMMON_WORDS

    def replace(match: re.Match[str]) -> str:
        word = match[0].casefold()
        return (
            REMOVED
            if word in words or (len(word) >= MIN_FRAGMENT or not word.isascii()) and word in private
            else match[0]
        )

    pattern = PRIVATE if keeps_quotes else f"{PRIVATE}|{QUOTED}"
    text = WORD.sub(replace, re.sub(pattern, REMOVED, text[: 2 * MAX_CHARACTERS], flags=FLAGS))
    gap = rf"(?:[ ,]|\b(?:{'|'.join(COMMON_WORDS)})\b)*"
    return re.sub(rf"{re.escape(REMOVED)}(?:{gap}{re.escape(REMOVED)})+", REMOVED, text)[:MAX_CHARACTERS]


def _find_texts(value: Any) -> Iterator[str]:
    if isinstance(value, (dict, list)):
        for inner in value.values() if isinstance(value, dict) else value:
            yield from _find_texts(inner)
    elif isinstance(value, str) and not value.isdigit():  # a link has a node's number
        yield value
