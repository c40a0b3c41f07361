# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Owns the pack's setup state: it runs the setup manager, restarts it with backoff, and applies its replies.

One thread changes the state. Other threads queue clicks, and read fields that this thread replaces as a whole.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import logging
import os
import queue
import threading
import time
from collections.abc import Callable
from typing import Any

from ..cluster import connection
from ..comfy_internals.host import installed
from ..comfy_internals.host import state as host_state
from . import data_dirs, line_question, marker, program, screens, switch, updates
from .building import offer
from .building.builder import Builder
from .marker import Marker
from .pipe import Manager, Reply
from .program import Crash, NotInstalled, SetupError
from .screens import Screen

log = logging.getLogger("distorch")

BUSY_SECONDS, IDLE_SECONDS = 0.5, 2.0  # between two polls of the manager
IDLE_STATES = ("new", "ready", "paused", "external", "failed")
MAX_BACKOFF_SECONDS = 300
STABLE_SECONDS = 120.0  # after which a running manager's earlier crashes no longer count
REPORTED_CRASHES = 3  # in a row, which the tab reports as a failure
CLICK_SECONDS = 2.0  # that a request waits for its click's result, which a later poll shows otherwise
STALE = "That button is no longer available."
ALREADY_BUILDING = "The program is already being built."
BUILT = "pack-built"  # The builder queues this click. No screen offers it.


@dataclasses.dataclass(frozen=True)
class Click:
    action: str
    value: str = ""
    done: threading.Event = dataclasses.field(default_factory=threading.Event)


class Supervisor:
    def __init__(self, greet: Callable[[], dict[str, Any]], clock: Callable[[], float] = time.monotonic) -> None:
        """greet returns the first line for a manager."""
        self._greet, self._clock = greet, clock
        self._clicks: queue.SimpleQueue[Click] = queue.SimpleQueue()
        self._manager: Manager | None = None
        self._running_version: str | None = None  # of the program from which the running manager was installed
        self._marker = marker.read()  # None while the manager is not meant to run
        self._screen = screens.STARTING if self._marker else screens.NEW
        self._first_action = ""  # the click that started the manager, until the manager can take it
        self._error = ""  # of the latest click
        self._switched_on_at = 0  # the number of the pairing that turned the switch on in this process
        self._crashes, self._started_at = 0, 0.0
        self._clone = program.find_buildable_clone()
        self._builder = Builder(self._clone, lambda: self._clicks.put(Click(BUILT))) if self._clone else None
        self._loaded_pack = updates.identify_pack(self._clone) if self._clone else None
        with contextlib.suppress(OSError):  # It precedes the first request. _store tries again, and reports a failure.
            _protect_connection(is_paired=bool(self._marker) or connection.read_managed() is not None)

    def start(self) -> None:
        """Call it once, after ComfyUI has imported its packs, which may add model folders."""
        threading.Thread(target=self._run_forever, name="distorch-setup", daemon=True).start()

    def describe(self) -> dict[str, Any]:
        """Returns the content for the page, which has no secret. Any thread may call it."""
        screen = line_question.add_question(self._add_update(self._find_screen()))
        content = {"screen": screen, "error": self._error, "connected": connection.given()}
        if self._switched_on_at and (notice := switch.describe()):
            content["notice"] = {"pairing": self._switched_on_at, "text": notice}
        return content

    def click(self, action: str, value: str) -> dict[str, Any]:
        """Queues an action of the current screen, and returns the content after it. Any thread may call it."""
        if line_question.is_answer(action):
            return self._answer_line_question(action)
        if self._builder and action in (offer.BUILD, offer.CANCEL):
            return self._click_build(self._builder, action)
        if not screens.is_offered(self._find_screen(), action):
            return {**self.describe(), "error": STALE}
        click = Click(action, value)
        self._clicks.put(click)
        click.done.wait(CLICK_SECONDS)
        return self.describe()

    def step(self, click: Click | None = None) -> float | None:
        """Handles a click, or polls. Returns the seconds until the next step, or None if only a click needs one."""
        try:
            if click and click.action == BUILT:
                return self._adopt_built_program()
            if click and not self._manager:
                return self._handle_own_click(click.action)
            if self._marker and not self._manager:
                self._start_manager(self._marker)
            return self._ask(self._manager, click) if self._manager else None
        except SetupError as e:
            return self._record_failure(e)

    def _answer_line_question(self, action: str) -> dict[str, Any]:
        try:
            is_applied = line_question.apply_answer(action)
        except OSError as e:
            content = self.describe()
            return {**content, "screen": _add_storage_problem(content["screen"], e)}
        return self.describe() if is_applied else {**self.describe(), "error": STALE}

    def _click_build(self, builder: Builder, action: str) -> dict[str, Any]:
        if action == offer.CANCEL:
            builder.cancel()
        elif not (screens.is_offered(self.describe()["screen"], action) and builder.start()):
            return {**self.describe(), "error": ALREADY_BUILDING if builder.status.progress else STALE}
        return self.describe()

    def _adopt_built_program(self) -> float:
        """Has the next step start the new program. A node pack from before a pull keeps its running manager."""
        is_pack_current = self._clone and updates.identify_pack(self._clone) == self._loaded_pack
        if self._marker and (not self._manager or is_pack_current and program.find().version != self._running_version):
            self._screen, self._running_version = screens.STARTING, None
            self._close_manager()
        return 0

    def _log_missing_program(self) -> None:
        """A PC with a marker logs it when it tries to start the manager."""
        if self._builder and not (self._marker or connection.find_configured_source() or installed.list_programs()):
            log.info('distorch: open the distorch tab in the sidebar, and press "Set up distorch"')

    def _run_forever(self) -> None:
        self._log_missing_program()
        delay: float | None = 0
        while True:
            try:
                click = self._clicks.get(timeout=delay)
            except queue.Empty:
                click = None
            try:
                delay = self.step(click)
            except Exception as e:  # the tab would otherwise show its last screen forever
                log.exception("distorch: cannot supervise the setup manager")
                delay = self._record_failure(Crash(f"The node pack failed with {type(e).__name__}."))
            if click:
                click.done.set()

    @functools.cached_property
    def _gpu_count(self) -> int:
        """The GPUs are counted when the tab first needs them, so that ComfyUI's start does not wait for that."""
        return program.count_gpus()

    def _find_screen(self) -> Screen:
        screen = self._choose_screen()
        return screens.fit_to_gpus(screen, self._gpu_count) if screens.is_offered(screen, screens.USE_GPUS) else screen

    def _add_update(self, screen: Screen) -> Screen:
        """Adds the remaining step of an installation or an update. In a clone, that is usually a build."""
        if not self._marker and screen["state"] == "external":  # A connection line needs no program.
            return screen
        problem = updates.find_problem(self._running_version, self._clock())
        if builder := self._builder:
            if isinstance(problem, NotInstalled) and not self._running_version:
                if self._marker or installed.list_programs():
                    return offer.describe_required_update(builder.status, builder.list_costs(), problem.what)
                return offer.describe_setup(builder.status, builder.list_costs())
            if isinstance(problem, (NotInstalled, updates.Outdated)):
                return offer.add_update(screen, builder.status, builder.list_costs(), problem.what)
        return screens.add_problem(screen, "warning", problem.what, problem.fix) if problem else screen

    def _choose_screen(self) -> Screen:
        screen, source = self._screen, connection.find_configured_source()
        if self._marker:
            if source and connection.read_managed():
                what = f"This ComfyUI uses the connection line in {source}."
                return screens.add_problem(
                    screen, "warning", what, "To use the PCs that are added here, remove that line."
                )
            return screen
        if source:
            return screens.describe_configured(source)
        try:
            program.find()
        except SetupError as e:
            return screens.describe_unusable(e)
        return screens.ALREADY_SET_UP if screen is screens.NEW and data_dirs.is_set_up() else screen

    def _handle_own_click(self, action: str) -> float:
        self._error = ""
        if not screens.is_offered(self._find_screen(), action):  # the screen has changed since the click was queued
            return 0
        if action == screens.GIVE_UP:
            self._forget(screens.NEW)
            return 0
        if action != screens.RETRY:
            self._first_action = action
        self._marker, self._screen = self._marker or marker.read() or Marker(), screens.STARTING
        return 0

    def _start_manager(self, known: Marker) -> None:
        if known.program_dir and not os.path.isdir(known.program_dir) and not self._first_action:
            self._forget(screens.NEW, is_removed=True)  # a command or another ComfyUI has removed distorch
            return
        version = program.find().version
        path = program.install_copy()
        self._marker = dataclasses.replace(known, program_dir=os.path.dirname(path))
        self._manager, self._started_at = Manager(path, self._greet()), self._clock()
        self._running_version = version

    def _ask(self, manager: Manager, click: Click | None) -> float | None:
        reply = manager.ask(click.action, click.value) if click else manager.ask()
        if self._first_action and reply.screen["state"] != "starting":
            action, self._first_action = self._first_action, ""
            # On a PC that already shares its GPU, the action means "Pair again".
            is_sharing_already = action == screens.SHARE_GPU and reply.role == "second"
            if screens.is_offered(reply.screen, action) and not is_sharing_already:
                reply = manager.ask(action)
        screen = reply.screen
        if click or reply.error or screen["state"] != self._screen["state"]:
            self._error = reply.error
        if screen["state"] == "failed" and self._screen["state"] != "failed":  # Save a report includes the warnings
            causes = [problem["what"] for problem in screen.get("problems") or []]
            log.warning("distorch: the setup has failed: %s", " ".join(causes) or screen.get("text"))
        if screen["state"] == "removed":
            self._forget({**screen, "actions": screens.FIRST_ACTIONS}, deletes_results=True)
            return None
        if screen["state"] == "removing" and screen.get("items"):
            screen = {
                **screen,
                "items": [*screen["items"], f"In ComfyUI's user directory: {', '.join(marker.list_created_files())}"],
            }
        if self._clock() - self._started_at >= STABLE_SECONDS:
            self._crashes = 0
        if self._crashes >= REPORTED_CRASHES:
            screen = screens.add_problem(
                screen, "warning", f"distorch was restarted {self._crashes} times.", "ComfyUI's log has the reasons."
            )
        try:
            self._store(reply)
        except OSError as e:  # the next poll tries again
            screen = _add_storage_problem(screen, e)
        self._screen = screen
        return IDLE_SECONDS if screen["state"] in IDLE_STATES else BUSY_SECONDS

    def _store(self, reply: Reply) -> None:
        """Updates the connection, the switch and the marker."""
        state, known = reply.screen["state"], self._marker or Marker()
        _protect_connection(is_paired=bool(reply.role) or state != "new")
        awaits_line = reply.role == "first" and state != "external"
        connection.set_managed(reply.connection or ("" if awaits_line else None))
        pairings = reply.pairings if state == "new" else known.pairings
        if reply.role == "first" and reply.pairings > pairings and switch.turn_on(is_first_pairing=not pairings):
            pairings = self._switched_on_at = reply.pairings
            log.info("distorch: %s", switch.describe())
        self._marker = Marker(known.program_dir, reply.data_dir or known.data_dir, pairings)
        if self._marker != marker.read():
            marker.write(self._marker)

    def _forget(self, screen: Screen, deletes_results: bool = False, is_removed: bool = False) -> None:
        """Returns to the state before the first click. is_removed deletes only the settings, and keeps the results."""
        self._close_manager()
        try:
            connection.set_managed(None)
            if deletes_results:
                host_state.removal.begin(lambda: marker.read() is None and not connection.given())
            marker.delete(deletes_results)
            connection.end_confirmation()
            if (deletes_results or is_removed) and not connection.given():
                switch.forget_settings()
        except OSError as e:
            screen = _add_storage_problem(screen, e)
        self._marker, self._screen, self._first_action = None, screen, ""
        self._crashes = self._switched_on_at = 0

    def _close_manager(self) -> None:
        if self._manager:
            self._manager.close()
        self._manager = self._running_version = None

    def _record_failure(self, error: SetupError) -> float | None:
        """Returns the backoff. A blocked program is not retried, because each attempt shows a system dialog."""
        if isinstance(error, NotInstalled):
            return self._await_installation(error)
        log.warning("distorch: %s", error)
        self._close_manager()
        if not isinstance(error, Crash):
            self._screen = screens.describe_failure(error)
            return None
        self._crashes += 1
        if self._crashes < REPORTED_CRASHES:
            self._screen = screens.add_problem(screens.STARTING, "warning", error.what, error.fix)
        else:
            self._screen, self._first_action = screens.describe_failure(error), ""  # pairing must not begin unattended
        return min(2 ** (self._crashes - 1), MAX_BACKOFF_SECONDS)

    def _await_installation(self, error: NotInstalled) -> float:
        """Keeps looking for the program, so that a paired PC needs no click after its update.

        It logs each cause once.
        """
        screen = screens.describe_failure(error)
        if screen != self._screen:
            log.warning("distorch: %s", error)
        self._screen, self._first_action = screen, ""
        return IDLE_SECONDS


def _protect_connection(is_paired: bool) -> None:
    """An unpaired ComfyUI accepts any connection line, because a farm's coordinator sends one. It raises OSError."""
    if is_paired:
        connection.require_confirmation()
    else:
        connection.end_confirmation()


def _add_storage_problem(screen: Screen, error: OSError) -> Screen:
    what = f"The setup cannot be saved in ComfyUI's user directory: {error}"
    return screens.add_problem(screen, "error", what, "Free some disk space, or make that folder writable.")
