# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Turns the core's event log into plain data for Save a report. It imports nothing of ComfyUI.

Each segment has these fields. A value is an atom, or a list that begins with the index of its shape.

    shapes    the shapes of driver/snapshots.py, and ["ref"], whose only part is an index into objects
    objects   the values that have a class, or that several others share
    state     the core's state before the first step
    steps     for each event: its time, its value, and the classes of the core's actions, or null after an error

Objects and steps are lines of JSON. So the page neither rounds their numbers nor indents them.

A word stays only if the core's source has it, or if it names a GPU, a node or a node's class. Other words get aliases,
which keep equal texts equal. Free text gets one alias as a whole, and the report has its redacted form elsewhere.
A digest is replaced by its rank, because it would confirm a guess of a prompt or a file name, and may be a secret.
"""

from __future__ import annotations

import ast
import functools
import json
import pathlib
import re
import string
from collections.abc import Iterable, Iterator
from typing import Any

from ..executor.driver import snapshots
from ..executor.driver.event_log import Segment
from ..executor.driver.snapshots import Copy, Later, Shape, Shared
from ..prompts import graph
from ..prompts.plan import Plan
from ..scheduler.gpus import Household
from ..scheduler.placement.origins import DIGEST_CHARACTERS
from ..scheduler.timing.estimates import TOGETHER
from .report_redaction import WORD

PACK = pathlib.Path(__file__).parents[1]
SOURCES = ("scheduler/**/*.py", "executor/driver/snapshots.py", "prompts/*.py")
MAX_NAME_SPACES = 1  # A text with more spaces is free text, unless all of its words are public.
MAX_DIGITS = 6
# A GPU's UUID identifies its owner, and so may an address.
TOKEN = re.compile(rf"[0-9a-fA-F]{{8}}(?:-[0-9a-fA-F]{{4}}){{3}}-[0-9a-fA-F]{{12}}|\d+(?:\.\d+){{3}}|{WORD.pattern}")
DIGEST = re.compile(rf"[0-9a-f]{{64}}|[0-9a-f]{{{DIGEST_CHARACTERS}}}")
PATH = re.compile(r"^[/~]|\\|:/")


def describe(segments: Iterable[Segment]) -> list[dict[str, Any]]:
    return [_Writer().write(segment) for segment in segments]


@functools.cache
def _list_source_words() -> frozenset[str]:
    """Returns the words of the core's strings and constants' names. The core may compare a text with them."""
    texts = []
    for path in (path for pattern in SOURCES for path in PACK.glob(pattern)):
        nodes = list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        for node in nodes:
            if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
                texts.append(node.value)
            elif isinstance(node, ast.Name) and node.id.isupper():
                texts.append(node.id)
    return frozenset(WORD.findall(" ".join(texts)))


class _Aliases:
    """Replaces the private words of a segment. It must learn all public ones first."""

    def __init__(self) -> None:
        self._public = set(_list_source_words())
        self._numbers: dict[str, int] = {}  # By the private word or text.
        self._results: dict[str, str] = {}
        self._digests: dict[str, str] = {}  # See follow_digests.
        self._ranks: dict[str, str] = {}  # By digest.

    def publish(self, *texts: str) -> None:
        self._public.update(token for token in TOKEN.findall(" ".join(texts)) if WORD.fullmatch(token))

    def rank_digests(self, texts: Iterable[str]) -> None:
        """The core sorts digests, and compares their beginnings. The replacements keep both relations."""
        digests = sorted({word for text in texts for word in TOKEN.findall(text) if DIGEST.fullmatch(word)})
        beginnings: dict[str, int] = {}
        for rank, digest in enumerate(digests):
            number = beginnings.setdefault(digest[:DIGEST_CHARACTERS], len(beginnings))
            self._ranks[digest] = f"{number:0{DIGEST_CHARACTERS}x}{rank:048x}"[: len(digest)]

    def follow_plan(self, plan: Plan) -> None:
        """The core names a workflow by the digest of its files, which it computes again in a replay."""
        old = graph.digest(sorted(plan.files))
        new = graph.digest(sorted(map(self.replace, plan.files)))
        self._digests[old[:DIGEST_CHARACTERS]] = new[:DIGEST_CHARACTERS]

    def follow_digests(self, household: Household) -> None:
        """The core identifies all GPUs together by digests of their UUIDs, which it computes again in a replay."""
        devices = [gpu.identity.device for gpu in household.usable]
        keys = [gpu.key or gpu.name for gpu in household.usable]
        for texts in (devices, keys):
            old = graph.digest(sorted(texts))
            new = graph.digest(sorted(map(self.replace, texts)))
            self._digests[old] = new
            self._digests[TOGETHER + old[:DIGEST_CHARACTERS]] = TOGETHER + new[:DIGEST_CHARACTERS]

    def replace(self, text: str) -> str:
        if text not in self._results:
            self._results[text] = self._digests.get(text) or self._replace_text(text)
        return self._results[text]

    def _replace_text(self, text: str) -> str:
        is_name = text.count(" ") <= MAX_NAME_SPACES and ": " not in text
        has_private_word = any(WORD.fullmatch(word) and not self._is_public(word) for word in TOKEN.findall(text))
        if PATH.search(text) or has_private_word and not is_name:
            # Two errors count as one kind of failure if only their numbers differ.
            kind = self._make_alias(re.sub(r"\d+", "", text) + " ")
            return f"{kind} {self._number(text)}"
        return TOKEN.sub(lambda match: self._replace_word(match[0]), text)

    def _is_public(self, word: str) -> bool:
        return word in self._public or word.isdigit() and len(word) <= MAX_DIGITS

    def _replace_word(self, word: str) -> str:
        return word if self._is_public(word) else self._ranks.get(word) or self._make_alias(word)

    def _number(self, text: str) -> int:
        return self._numbers.setdefault(text, len(self._numbers))

    def _make_alias(self, text: str) -> str:
        return "hidden" + "".join(string.ascii_uppercase[int(digit)] for digit in str(self._number(text)))


class _Writer:
    def __init__(self) -> None:
        self._copier = snapshots.Copier()
        self._aliases = _Aliases()
        self._shapes: dict[Shape, int] = {("ref",): 0}
        self._objects: list[Any] = []
        self._by_identity: dict[int, tuple[Any, Any]] = {}  # Each has its object, so that no other one gets its id.
        self._by_content: dict[str, Any] = {}
        self._opaque: dict[int, int] = {}  # An opaque value's hash may be its address.
        self._households: list[Household] = []
        self._plans: list[Plan] = []

    def write(self, segment: Segment) -> dict[str, Any]:
        state = self._flatten(segment.state)
        events = [self._flatten(step.event) for step in segment.steps]
        self._aliases.rank_digests(set(_list_texts([self._objects, events])))
        for plan in self._plans:
            self._aliases.follow_plan(plan)
        for household in self._households:
            self._aliases.follow_digests(household)
        steps = [
            [step.now, self._hide(event), None if step.actions is None else [cls.__name__ for cls in step.actions]]
            for step, event in zip(segment.steps, events)
        ]
        return {
            "shapes": [" ".join(shape) for shape in self._shapes],
            "objects": [_make_line(self._hide(value)) for value in self._objects],
            "state": state,
            "steps": list(map(_make_line, steps)),
        }

    def _flatten(self, copy: Copy) -> Any:
        if isinstance(copy, Shared):
            return self._add_object(copy)
        if isinstance(copy, Later):
            return self._add_immutable(copy.value)
        if not isinstance(copy, tuple):
            return copy
        flat = self._flatten_parts(copy)
        return self._intern(flat) if copy[0][0] in ("object", "record") else flat

    def _flatten_parts(self, copy: Copy) -> list[Any]:
        shape, *parts = copy
        if shape == ("opaque",):
            parts = [self._opaque.setdefault(parts[0], len(self._opaque))]
        return [self._shapes.setdefault(shape, len(self._shapes)), *map(self._flatten, parts)]

    def _append(self, flat: Any) -> list[int]:
        self._objects.append(flat)
        return [0, len(self._objects) - 1]

    def _intern(self, flat: list[Any]) -> Any:
        """Most ticks repeat the values of the one before."""
        if (key := repr(flat)) not in self._by_content:
            self._by_content[key] = self._append(flat)
        return self._by_content[key]

    def _add_object(self, shared: Shared) -> Any:
        if id(shared) not in self._by_identity:
            reference = self._append(None)
            self._by_identity[id(shared)] = shared, reference
            self._objects[reference[1]] = self._flatten_parts(shared.content)
        return self._by_identity[id(shared)][1]

    def _add_immutable(self, value: Any) -> Any:
        """The core compares prompts, and objects without a method __eq__, by their identity."""
        if id(value) not in self._by_identity:
            count = len(self._objects)
            flat = self._flatten_parts(self._copier.expand(value))
            is_prompt = isinstance(value, dict) and not snapshots.is_node(value)
            has_identity = is_prompt or type(value).__eq__ is object.__eq__
            self._by_identity[id(value)] = value, self._append(flat) if has_identity else self._intern(flat)
            if len(self._objects) > count:
                self._publish_names(value)
        return self._by_identity[id(value)][1]

    def _publish_names(self, value: Any) -> None:
        """The rest of the report has these names too."""
        if isinstance(value, Household):
            self._households.append(value)
            self._aliases.publish(*value.nodes)
            for gpu in value.gpus:
                self._aliases.publish(gpu.name, gpu.device, gpu.model, *gpu.identity)
        elif isinstance(value, Plan):
            self._plans.append(value)
        elif snapshots.is_node(value):
            self._aliases.publish(value["class_type"], *value["inputs"])
        elif isinstance(value, dict):
            self._aliases.publish(*value)

    def _hide(self, flat: Any) -> Any:
        if isinstance(flat, list):
            return list(map(self._hide, flat))
        return self._aliases.replace(flat) if isinstance(flat, str) else flat


def _list_texts(flat: Any) -> Iterator[str]:
    if isinstance(flat, str):
        yield flat
    elif isinstance(flat, list):
        for part in flat:
            yield from _list_texts(part)


def _make_line(value: Any) -> str:
    return json.dumps(value, separators=(",", ":"))
