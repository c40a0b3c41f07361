# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Starts distorch's own ComfyUI once, without a port, so that the pack describes it for guests.

Usage: python -I describe_guest.py MAIN [FLAGS], where MAIN is ComfyUI's main.py. Only the installer runs it.
"""

from __future__ import annotations

import contextlib
import importlib
import io
import os
import runpy
import sys

STATE_MODULE = ".executor.state"
OFFER_MODULE = "..workers.processes.guest_offer"  # relative to the package of STATE_MODULE


def main() -> None:
    # On Windows, a pipe has the ANSI code page, so a pack that prints an emoji would fail to import.
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(encoding="utf-8", errors="backslashreplace")
    sys.argv = [*sys.argv[1:], "--quick-test-for-ci"]  # With that flag, ComfyUI exits after it has imported its packs.
    sys.path.insert(0, os.path.dirname(sys.argv[0]))
    with contextlib.suppress(SystemExit):
        runpy.run_path(sys.argv[0], run_name="__main__")
    for name, state in list(sys.modules.items()):
        # Without hooks, the pack has written why no guest can start.
        if name.endswith(STATE_MODULE) and getattr(vars(state).get("installation"), "hooks", None) is not None:
            importlib.import_module(OFFER_MODULE, state.__package__).write_with_all_packs()
    sys.stderr.flush()
    os._exit(0)  # A pack's thread could keep the process alive.


if __name__ == "__main__":
    main()
