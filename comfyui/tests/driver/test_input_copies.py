# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The deletion of the coordinator's old copies of input files."""

import os
import pathlib
import tempfile
import types
import unittest
from unittest import mock

from comfyui.comfy_internals.host import input_copies

A, B = "a" * 16, "b" * 16
DAY = input_copies.MAX_AGE_SECONDS


class InputCopies(unittest.TestCase):
    def setUp(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.root = pathlib.Path(folder.name)
        getters = {f"get_{kind}_directory": (self.root / kind).as_posix for kind in ("input", "output", "temp")}
        patch = mock.patch.object(input_copies, "folder_paths", types.SimpleNamespace(**getters))
        patch.start()
        self.addCleanup(patch.stop)
        handlers = []
        input_copies.install(types.SimpleNamespace(add_on_prompt_handler=handlers.append))
        (self.handler,) = handlers

    def create(self, *names: str) -> None:
        """Creates files at the time 0."""
        for name in names:
            path = self.root / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.touch()
            for created in (path, path.parent):
                os.utime(created, (0, 0))

    def queue(self, value: str, seconds: int) -> set[str]:
        """Sends a prompt at the given time, and returns the remaining files."""
        request = {"prompt": {"1": {"inputs": {"image": value}}}}
        with mock.patch.object(input_copies, "time", types.SimpleNamespace(time_ns=lambda: seconds * 10**9)):
            self.assertIs(self.handler(request), request)
        return {path.relative_to(self.root).as_posix() for path in self.root.rglob("*") if path.is_file()}

    def test_unused_copies_are_deleted_after_a_day(self) -> None:
        own = {"input/own.png", "input/distorch-inputs/own/x.png", "input/distorch-inputs-own.png"}
        used = {f"input/distorch-inputs/{A}/x.png", f"input/distorch-inputs-{A}-x.png"}
        unused = {f"output/distorch-inputs/{B}/x.png", f"input/distorch-inputs-{B}-x.png"}
        self.create(*own, *used, *unused)
        other = f"distorch-inputs/{'c' * 16}/x.png"
        self.assertEqual(self.queue(f"distorch-inputs/{A}/x.png", DAY), own | used | unused)
        self.assertEqual(self.queue("own.png", 2 * DAY), own | used | unused)
        self.assertEqual(self.queue(other, 2 * DAY), own | used)
        self.assertEqual(self.queue(other, 2 * DAY + 1), own)

    def test_a_named_copy_stays_and_keeps_its_etag(self) -> None:
        name = f"distorch-inputs-{A}-x.png"
        self.create(f"input/{name}")
        self.assertEqual(self.queue(name, 9 * DAY), {f"input/{name}"})
        self.assertEqual((self.root / "input" / name).stat().st_mtime, 0)
