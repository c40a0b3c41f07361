# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Connects sampling ahead to ComfyUI, and describes it for the tab even if that is not possible."""

from __future__ import annotations

import dataclasses
import json
import logging
import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from ..cluster.endpoint import state as endpoint_state
from ..comfy_internals import boundary
from ..comfy_internals.host import private_file, user_settings, versions
from ..comfy_internals.host.running_prompt import CHILD_VARIABLE
from ..scheduler.view import health
from ..sentences import capitalise
from ..setup import marker
from ..workers.running.guard import logging_errors

if TYPE_CHECKING:
    from .hooks import Hooks

log = logging.getLogger("distorch")

UNKNOWN_COMFYUI = "Queued prompts are not sampled ahead: this ComfyUI's executor is unknown; update the node pack"
TESTING = "Testing distorch with this version of ComfyUI, as soon as its queue is empty."
NO_CACHE = "ComfyUI runs with --cache-none, so it would load each model for each prompt. Start it without that flag."


class Installation:
    """The other modules are imported late, because they need names that an old or unknown ComfyUI lacks."""

    def __init__(self) -> None:
        self.note = ""  # Why there are no hooks.
        self.hooks: Hooks | None = None

    def install(self, server: Any, create_hooks: Callable[[Any], Hooks]) -> None:
        """Does nothing in a script, or in a child."""
        if getattr(server, "prompt_queue", None) is None or os.environ.get(CHILD_VARIABLE):
            return
        try:
            user_settings.migrate()
        except OSError as error:
            log.warning("distorch: cannot convert the settings of an earlier release (%s). Make them writable", error)
        if not boundary.is_on(boundary.Feature.LOOKAHEAD):
            self._refuse_guests()
            return
        try:
            from ..workers.planning import origins
            from .driver import menus, remote_loras, routes

            hooks = create_hooks(server)
            remote_loras.install()
            hooks.install()
            menus.Menus(hooks.dispatcher.follow_files).install(server)
            routes.serve(server, hooks.dispatcher)
            endpoint_state.machine.describe_comfyui = origins.describe_comfyui
        except (ImportError, AttributeError) as error:  # ComfyUI would otherwise drop all nodes of the pack.
            log.warning("distorch: %s (%s)", UNKNOWN_COMFYUI, error)
            self.note = UNKNOWN_COMFYUI
            self._refuse_guests()
            return
        self.hooks = hooks

    @logging_errors()
    def _refuse_guests(self) -> None:
        """Replaces this ComfyUI's description for guests, so that the other PC's tab shows why none can start."""
        first_sentence = self._find_obstacle().split(". ")[0].rstrip(".")
        private_file.write(str(marker.find_guest_file()), json.dumps({"refusal": first_sentence}))

    def defers_free(self, flags: dict[str, bool]) -> bool:
        """Returns whether queued prompts need the cluster's models. If so, they are unloaded at the queue's end."""
        return self.hooks is not None and self.hooks.dispatcher.request_free(flags)

    def describe(self) -> dict[str, Any]:
        """Returns which GPU works on which prompt, and what prevents sampling ahead. Any thread may call it."""
        content: dict[str, Any] = {"prompts": [], "note": self.note}
        if self.hooks is not None:
            content = self.hooks.dispatcher.describe()
            if last_queue := self.hooks.queues.last:
                content["last_queue"] = dataclasses.asdict(last_queue)
        readiness = content.get("readiness", {})
        if obstacle := self._find_obstacle():
            content["obstacle"] = obstacle
            readiness = {"state": "failed", "text": obstacle, "pcs": []}
            content["route"] = None
        elif self.hooks is not None and readiness["state"] != health.OFF:
            test = self.hooks.smoke_test
            if failure := test.describe_failure():
                content["failures"] = [health.describe_failed_test(failure), *content["failures"]]
                readiness = {"state": health.FAILED, "text": failure, "pcs": readiness["pcs"]}
            elif test.is_running and readiness["state"] == health.READY:
                readiness = {**readiness, "state": health.WAITING, "text": TESTING, "is_starting": True}
        tested = versions.describe_switch_versions(versions.read_running())
        return {**content, "readiness": {**readiness, "versions": tested}}

    def _find_obstacle(self) -> str:
        """Returns a sentence about why this ComfyUI cannot use other GPUs at all, or ""."""
        if notice := boundary.notices.get(boundary.Feature.LOOKAHEAD):
            return f"{capitalise(notice)}."
        if self.hooks is None:
            return f"{self.note}." if self.note else "This process has no queue."
        from ..workers import settings

        return "" if settings.has_cache() else NO_CACHE
