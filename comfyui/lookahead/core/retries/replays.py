# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides which workflows need a replay of single forwards, because ComfyUI cannot adopt their nodes."""

from __future__ import annotations

from ....prompts.plan import Mode, Plan
from ...reasons import Reason
from ..notes import Notes
from .backoffs import Attempt, Backoffs, Scope


def find_planned_reason(plan: Plan) -> str:
    """Returns why no child's job for a plan can do without a replay, or "". It completes "because of"."""
    if plan.mode is not Mode.OTHER_PCS:
        return Reason.REPLAY_FOR_LOADERS()
    if plan.remote_files:
        return Reason.REPLAY_FOR_FILE(name=min(plan.remote_files))
    return plan.replay_obstacle


class Replays:
    def __init__(self, notes: Notes, table: Backoffs) -> None:
        self._notes = notes
        self._backoffs = table

    def find_reason(self, plan: Plan) -> str:
        """Returns why an agent's job is replayed, or "" if ComfyUI can keep its loaders. It completes "because of"."""
        return find_planned_reason(plan) or self._backoffs.explain(Scope(Attempt.ADOPTION, work=plan.structure))

    def require(self, plan: Plan, reason: str) -> None:
        scope = Scope(Attempt.ADOPTION, work=plan.structure)
        if self._backoffs.is_suspended(scope):
            return
        self._backoffs.count(scope, reason)
        self._notes.report(Reason.REPLAYED(cause=reason))

    def count_wrong_inputs(self, plan: Plan) -> bool:
        """Records that a node had other input tensors than in its job. Returns True for the second time in a row.

        A repeated miss suggests that ComfyUI's own model rounds a node's output differently, which a replay avoids.
        """
        return self._backoffs.count(Scope(Attempt.EQUAL_INPUTS, work=plan.kind), "a node had other inputs")

    def count_hit(self, plan: Plan) -> None:
        self._backoffs.forget(Scope(Attempt.EQUAL_INPUTS, work=plan.kind))
