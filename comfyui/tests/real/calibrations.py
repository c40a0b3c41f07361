# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Shares calibrations between the agents of one test run, so that each kind of device is measured once.

A calibration's file name identifies its device, engine and build. An agent ignores the files of other identities.
"""

import contextlib
import os
import pathlib
import re
import shutil
import tempfile
import threading
from collections.abc import Iterator

VARIABLE = "TEST_CALIBRATIONS"  # the shared folder, which child processes inherit
FILE_NAME = re.compile(r"[0-9a-f]+\.json")  # excludes correction factors, which belong to one agent

_lock = threading.Lock()


@contextlib.contextmanager
def sharing() -> Iterator[None]:
    """Provides the shared folder. Outside this context, each agent measures its own devices."""
    if VARIABLE in os.environ:  # a parent process provides it
        yield
        return
    with tempfile.TemporaryDirectory(prefix="distorch-calibrations-") as folder:
        os.environ[VARIABLE] = folder
        try:
            yield
        finally:
            del os.environ[VARIABLE]


@contextlib.contextmanager
def starting_agent(data_dir: pathlib.Path) -> Iterator[None]:
    """Gives the shared calibrations to an agent before it starts, and shares its new ones when it is ready."""
    if VARIABLE not in os.environ:
        yield
        return
    shared, own = pathlib.Path(os.environ[VARIABLE]), data_dir / "calibration"
    data_dir.mkdir(mode=0o700, exist_ok=True)
    own.mkdir(mode=0o700, exist_ok=True)
    _copy_missing(shared, own)
    yield
    _copy_missing(own, shared)


def _copy_missing(source: pathlib.Path, target: pathlib.Path) -> None:
    with _lock:
        for file in source.iterdir():
            if FILE_NAME.fullmatch(file.name) and not (target / file.name).exists():
                shutil.copy(file, target)
