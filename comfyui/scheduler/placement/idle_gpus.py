# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides whether the other GPUs would idle during a prompt, so that they may share its steps."""

from __future__ import annotations

from ..queued import Queued
from ..state import State


def may_share(state: State, item: Queued, waiting: int, has_waited: bool) -> bool:
    """Returns False if later prompts need the other GPUs, because whole prompts use them better than shared steps.

    waiting is the number of prompts behind item. A client such as SwarmUI posts each prompt during the previous one, so
    that each one seems to be the last. Only the first of those is shared.
    """
    if not waiting:
        return not has_waited or item is not state.preview and not state.has_seemed_last
    later = [other for other in state.window if other.prompt is not item.prompt]
    # A repetition gets no job. It is either cached, or one of its nodes draws a new seed at its turn.
    are_repetitions = all(other.plan.sampler_digests <= item.plan.sampler_digests for other in later)
    return bool(later) and are_repetitions
