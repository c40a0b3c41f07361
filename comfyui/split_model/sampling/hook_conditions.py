# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Answers the questions of batching.py and patcher.py about the hooks of a sampling's conditions."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from ..refuse import is_weight_hook, list_hooks

Condition = dict[str, Any]


def has_other_hooks(condition: Condition) -> bool:
    """Returns whether a condition has hooks that do more than change weights."""
    return not all(map(is_weight_hook, list_hooks(condition)))


def identify(condition: Condition) -> tuple[Any, ...]:
    """Returns a value that is equal for conditions with the same hooks, whatever their keyframes are."""
    return tuple(hook.hook_ref for hook in list_hooks(condition))


def find_starts(conds: Iterable[list[Condition] | None]) -> list[float]:
    """Returns the noise level at which each combination of hooks first applies."""
    starts: dict[tuple[Any, ...], float] = {}
    for condition in (c for listed in conds for c in listed or []):
        if hooks := identify(condition):
            starts[hooks] = max(starts.get(hooks, 0.0), condition.get("timestep_start", float("inf")))
    return list(starts.values())


def save_keyframes(conds: Iterable[list[Condition] | None]) -> Callable[[], None]:
    """Returns a function that restores the hooks' schedules. They only advance, also in a step that is just traced."""
    hooks = [hook for listed in conds for condition in listed or [] for hook in list_hooks(condition)]
    saved = [(hook.hook_keyframe, dict(vars(hook.hook_keyframe))) for hook in hooks]

    def restore() -> None:
        for keyframes, state in saved:
            vars(keyframes).update(state)

    return restore
