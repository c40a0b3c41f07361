# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Owns the state of a clone's build, and runs each build in a thread. Any thread may call a Builder."""

from __future__ import annotations

import logging
import os
import pathlib
import shutil
import threading
from collections.abc import Callable

from ...comfy_internals.host import installed
from .. import program
from ..program import SetupError
from . import failures, go_command, offer, pins, toolchain
from .offer import Needs, Status
from .progress import Cancelled, Progress, Step

log = logging.getLogger("distorch")


class Builder:
    def __init__(self, clone: pathlib.Path, on_built: Callable[[], None]) -> None:
        """on_built is called in the build's thread."""
        self._clone, self._folder, self._on_built = clone, clone / pins.BUILD_FOLDER, on_built
        self._system = "-".join(program.find_platform())
        self._start_lock = threading.Lock()
        self._stop = threading.Event()  # of the latest build
        self.status = Status()  # It is replaced as a whole.

    def list_costs(self) -> list[str]:
        """Returns the next build's downloads and disk space, in words."""
        if not (pinned := pins.read(self._clone, self._system)):
            return []
        has_go = toolchain.find(self._folder, pinned) is not None
        return offer.list_costs(Needs(pinned, has_go, os.path.isdir(self._folder / go_command.LIBRARIES)))

    def start(self) -> bool:
        """Returns False if a build is already running."""
        with self._start_lock:
            if self.status.progress:
                return False
            self.status, self._stop = Status(Progress(Step.START)), threading.Event()
        threading.Thread(target=self._run, name="distorch-build", daemon=True).start()
        return True

    def cancel(self) -> None:
        self._stop.set()

    def _run(self) -> None:
        failure = None
        try:
            self._build_exclusively()
            log.info("distorch: the program has been built")
            self._on_built()
        except Cancelled:
            log.info("distorch: the build was cancelled")
        except SetupError as e:
            failure = e
        except OSError as e:
            failure = failures.explain_file_error(e, self._clone)
        except Exception as e:  # The tab would otherwise show the progress bar forever.
            log.exception("distorch: cannot build the program")
            failure = SetupError(f"The build failed with {type(e).__name__}.", "Report it with ComfyUI's log.")
        if failure:
            log.warning("distorch: %s", failure)
        self._stop.set()
        self.status = Status(failure=failure)

    def _report(self, progress: Progress) -> None:
        if self._stop.is_set():
            raise Cancelled
        self.status = Status(progress)

    def _build_exclusively(self) -> None:
        """Several ComfyUIs may share a clone. The operating system releases the lock of one that is killed."""
        import filelock  # PyTorch depends on it.

        scratch = self._folder / "scratch"
        self._folder.mkdir(parents=True, exist_ok=True)
        try:
            lock = filelock.FileLock(self._folder / "lock").acquire(timeout=0)
        except filelock.Timeout:
            raise failures.explain_other_build() from None
        with lock:
            shutil.rmtree(scratch, ignore_errors=True)  # A killed build leaves it behind.
            scratch.mkdir(exist_ok=True)
            try:
                self._build(scratch)
            finally:
                shutil.rmtree(scratch, ignore_errors=True)

    def _build(self, scratch: pathlib.Path) -> None:
        if not (pinned := pins.read(self._clone, self._system)):
            raise failures.explain_damaged_clone(self._clone)
        is_first = not os.path.isdir(self._folder / go_command.LIBRARIES)
        if is_first and shutil.disk_usage(self._folder).free < failures.DISK_BYTES:
            raise failures.explain_full_disk(self._clone)
        if not (go := toolchain.find(self._folder, pinned)):
            if not pinned.archive:
                raise failures.explain_unpinned_system(self._system, pinned.min_version)
            go = toolchain.install(self._folder, pinned.archive, self._report)
        environment = go_command.make_environment(go, self._folder, scratch)
        go_command.run(go, self._clone, environment, pinned.library_count, self._report, self._stop)
        built = self._clone / "bin" / installed.NAME
        if not installed.read_version(built):
            raise failures.explain_blocked(built)
