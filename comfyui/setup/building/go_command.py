# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs `go run ./internal/build`, the command that also builds the program in a terminal."""

from __future__ import annotations

import collections
import contextlib
import logging
import os
import pathlib
import subprocess
import threading
import urllib.request
from typing import IO

from ...comfy_internals.host import job_object
from .. import program
from . import failures, progress
from .progress import Progress, Report, Step

log = logging.getLogger("distorch")

LIBRARIES = "libraries"  # Go's module cache, a subfolder of the build's folder
IGNORED_VARIABLES = ("GOROOT", "GOOS", "GOARCH")  # They would describe another Go, or another PC.
LOG_LINES = 40


def make_environment(go: pathlib.Path, folder: pathlib.Path, scratch: pathlib.Path) -> dict[str, str]:
    """Go reads an HTTP proxy only from variables, so this adds the one in the settings of Windows or macOS."""
    proxies = urllib.request.getproxies()
    return {
        **{f"{scheme.upper()}_PROXY": proxies[scheme] for scheme in ("http", "https") if scheme in proxies},
        "GOCACHE": str(folder / "compiled"),
        "GOMODCACHE": str(folder / LIBRARIES),
        **{name: value for name, value in os.environ.items() if name not in IGNORED_VARIABLES},
        "PATH": os.pathsep.join([str(go.parent), *os.get_exec_path()]),
        "GOTMPDIR": str(scratch),
        "GOTOOLCHAIN": "local",  # Go would otherwise download the exact version of go.mod.
        # internal/build uses the same three, so both share their compiled packages.
        "CGO_ENABLED": "0",
        "GOFLAGS": "-buildvcs=false -trimpath",
        "GOWORK": "off",
    }


def run(
    go: pathlib.Path,
    clone: pathlib.Path,
    environment: dict[str, str],
    library_count: int,
    report: Report,
    stop: threading.Event,
) -> None:
    """Builds the program, or raises SetupError. stop ends the build, and the caller must set it afterwards.

    The build ends when its standard input closes, so it does not outlive ComfyUI.
    """
    state = Progress(Step.PREPARE)
    report(state)
    try:
        process = subprocess.Popen(
            [str(go), "run", "-v", "./internal/build", "-tab"],
            cwd=clone,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=environment,
            creationflags=job_object.CREATION_FLAGS,
        )
    except OSError as e:
        log.warning("distorch: cannot start %s: %s", go, e)
        raise failures.explain_blocked(go) from None
    messages: collections.deque[str] = collections.deque(maxlen=LOG_LINES)
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(job_object.add_process(process))
        cleanup.enter_context(process)
        assert process.stdout
        threading.Thread(target=_close_at, args=(stop, process.stdin), name="distorch-build-stop", daemon=True).start()
        for raw in process.stdout:
            line = raw.decode(errors="replace").strip()
            report(state := progress.advance(state, line, library_count))
            if progress.is_message(line):
                messages.append(program.redact(raw))
    if process.returncode:
        report(state)  # A cancelled build has not failed.
        log.warning("distorch: the last output of Go:\n%s", "\n".join(messages))
        raise failures.explain_go_output(list(messages), state.step, clone)


def _close_at(stop: threading.Event, pipe: IO[bytes]) -> None:
    stop.wait()
    pipe.close()
