# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The rule for which nodes may run a second time when their prompt restarts. See docs/design/failures.md."""

from __future__ import annotations

from collections.abc import Container, Iterable

from . import graph
from .plan import Plan


class Reruns:
    """Applies the rule to one prompt. Both the choice of a route and the restart itself ask it."""

    def __init__(self, plan: Plan, tried_classes: Container[str] = ()) -> None:
        """tried_classes have run in a job whose results ComfyUI has adopted. Such a job has had no side effect."""
        self._plan = plan
        self._tried_classes = tried_classes
        # A builder is a replaceable loader, or makes a model from another builder's. Its outputs differ by route.
        self.builders = set(plan.movable)
        holders = {node for node, _ in plan.objects}
        for node in plan.prompt:  # Each node follows its ancestors.
            if node in holders and self.takes_built_model(node):
                self.builders.add(node)

    def takes_built_model(self, node: str) -> bool:
        """Returns False for a node of an expansion, which is not in the plan."""
        value = self._plan.prompt.get(node)
        links = graph.links(value).values() if value else ()
        return any(link in self._plan.objects and link[0] in self.builders for link in links)

    def allows(self, node: str, has_finished: bool) -> bool:
        """Returns whether a node that has begun may run again. A node that has failed may have had its side effect."""
        kind = self._plan.classes.get(node)
        if kind is None or kind.is_output and has_finished:
            return False
        if kind.is_pure or node in self._plan.movable:
            return True
        is_tried = node in self._plan.prompt and self._plan.prompt[node]["class_type"] in self._tried_classes
        if node in self.builders:
            # ComfyUI itself runs a builder again after an eviction. One with IS_CHANGED may count its runs.
            return not kind.may_change and not kind.obstacle and (is_tried or node not in self._plan.samplers)
        return is_tried and not has_finished  # A finished node may have drawn a random result, which others have used.

    def find_obstacle(self, failing: Iterable[str] = ()) -> str:
        """Names a node that forbids a restart with other models after a failure of those nodes, or returns ""."""
        split = self._plan.find_split()
        ends = {**dict.fromkeys(failing, False), **dict.fromkeys(sorted(self.builders), True)}
        for node, has_finished in ends.items():
            if split and node in split.nodes and not self.allows(node, has_finished):
                return graph.describe_node(self._plan.prompt, node)
        return ""
