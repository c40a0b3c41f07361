# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes the nodes that a guest with packs turns out not to run, because it lacks their packs or their files."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from .graph import Node
from .refusals import Obstacle, Refusal

PICKLE_ENDINGS = (".bin", ".ckpt", ".pt", ".pth")  # This PC converts such a file, or the guest's PC has it.
LOCAL_ENDINGS = (".onnx", ".pkl", ".pt2")  # No such file travels.
OBSTACLES = (Obstacle.LACKING_PACK, Obstacle.FAILS_ON_GUEST)


class Gaps(NamedTuple):
    classes: Mapping[str, str]  # Those that it lacks or has in another version, each with the name of its pack.
    failures: Mapping[str, str]  # By the result of name_need: a clause on how such a node has failed there.

    def refuse(self, name: str, node: Node) -> Refusal | None:
        """name is from graph.describe_node."""
        if pack := self.classes.get(node["class_type"]):
            return Refusal(Obstacle.LACKING_PACK, name, pack)
        failure = self.failures.get(name_need(node)) if self.failures else None
        return Refusal(Obstacle.FAILS_ON_GUEST, name, failure) if failure else None


def name_need(node: Node) -> str:
    """Returns a text that is equal for the nodes of one class that name the same files which cannot travel."""
    return " ".join([node["class_type"], *sorted(file for _, file in list_unsafe_files(node))])


def list_unsafe_files(node: Node) -> list[tuple[str, str]]:
    """Returns the inputs that name a file which may hold code, each with that file."""
    texts = (each for each in node["inputs"].items() if isinstance(each[1], str))
    return [(name, text) for name, text in texts if text.lower().endswith(PICKLE_ENDINGS + LOCAL_ENDINGS)]
