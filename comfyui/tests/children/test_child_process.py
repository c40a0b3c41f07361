# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A child's process: its first message, its pipes, its output, and its end with its parent."""

import contextlib
import ctypes
import io
import json
import os
import pathlib
import queue
import signal
import subprocess
import sys
import tempfile
import time
import unittest
from unittest import mock

import case
import comfy.cli_args  # noqa: F401 (the driver reads the flags from sys.modules)
import folder_paths
import sources

from comfyui.scheduler.options import Imports, Permissions
from comfyui.workers import settings
from comfyui.workers.planning.catalog import Catalog
from comfyui.workers.processes import guest_offer, process
from comfyui.workers.protocol import channel

# This child prints or exits on request, and returns all other messages.
ECHO = """
import runpy, sys
channel = runpy.run_path({channel!r})
channel["receive"](sys.stdin.buffer)
while True:
    message, _ = channel["receive"](sys.stdin.buffer)
    if message["type"] == "print":
        print(message["text"], file=sys.stderr, flush=True)
    elif message["type"] == "exit":
        sys.exit(3)
    else:
        channel["send"](sys.stdout.buffer, message)
"""
# This parent has one child, whose import of ComfyUI writes its pid into the scratch folder and then hangs.
PARENT = """
import sys, time, types
for name in ("pack", "folder_paths", "psutil"):
    sys.modules[name] = types.ModuleType(name)
sys.modules["pack"].__path__ = [sys.argv[1]]
from pack.workers.processes import process
setup = {"argv": [], "path": [sys.argv[2], *sys.path], "secret_files": [], "lowers_integrity": True, "kernel_cache": ""}
child = process.Child({**setup, "gpu": None}, sys.argv[2], lambda *args: None, lambda *args: None)
time.sleep(60)
"""
IMPORT = """
import ctypes, os, signal, tempfile, time
{before}
with open(os.path.join(tempfile.gettempdir(), "part"), "w") as file:
    file.write(str(os.getpid()))
os.replace(file.name, os.path.join(tempfile.gettempdir(), "pid"))
{hang}
"""


def is_running(pid):
    if sys.platform == "win32":
        kernel = ctypes.WinDLL("kernel32")
        handle = kernel.OpenProcess(0x100000, False, pid)  # SYNCHRONIZE
        return bool(handle) and (kernel.WaitForSingleObject(handle, 0), kernel.CloseHandle(handle))[0] != 0
    state = ""
    if sys.platform != "linux":
        command = ["ps", "-o", "stat=", "-p", str(pid)]
        state = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    with contextlib.suppress(OSError):
        state = state or pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2]
    return state.strip()[:1] not in ("", "Z")


def poll(condition):
    """Returns the first true result of a condition, or a false one after a minute."""
    for _ in range(3000):
        if result := condition():
            break
        time.sleep(0.02)
    return result


class Setup(unittest.TestCase):
    def describe(self):
        return settings.describe_comfyui(Catalog(Permissions(), Imports()))

    def test_child_finds_comfyui_before_the_modules_of_other_packs(self):
        other_pack = os.path.join(os.sep, "custom_nodes", "other")
        with mock.patch.object(sys, "path", [other_pack, *sys.path]):
            self.assertEqual(self.describe()["path"][:2], [os.path.dirname(folder_paths.__file__), other_pack])

    def test_only_a_direct_child_has_a_kernel_cache(self):
        known = Catalog(Permissions(), Imports())
        cache = settings.describe_comfyui(known, gpu={"name": "cuda:1", "uuid": "0123abcd-2222"})["kernel_cache"]
        with mock.patch.object(guest_offer.private_file, "write") as write:
            guest_offer.write(known)
        offered = json.loads(write.call_args.args[1])["setup"]
        self.assertEqual((self.describe()["kernel_cache"], offered["kernel_cache"]), ("", ""))
        self.assertIn(os.path.dirname(cache), offered["secret_files"])

    def test_child_cannot_read_the_secrets_of_the_setup(self):
        data = os.path.realpath(self.enterContext(tempfile.TemporaryDirectory()))
        connection = os.path.join(folder_paths.get_user_directory(), "distorch-setup-connection.txt")
        with mock.patch.dict(os.environ, DISTORCH_DATA_DIR=data):
            self.assertLessEqual({data, connection}, set(self.describe()["secret_files"]))


class Pipes(unittest.TestCase):
    def setUp(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        program = pathlib.Path(folder, "echo.py")
        program.write_text(ECHO.format(channel=channel.__file__), encoding="utf-8")
        self.received = queue.SimpleQueue()
        self.child = process.Child(
            {"gpu": None},
            folder,
            on_message=lambda child, message, payload: self.received.put(message),
            on_exit=lambda child, code: self.received.put(code),
            program=str(program),
        )
        self.addCleanup(case.join_threads, "distorch-lookahead-pipe")
        self.addCleanup(self.child.stop)

    def receive(self):
        return self.received.get(timeout=case.HANG_SECONDS)

    def test_crash_does_not_get_the_output_of_an_earlier_job(self):
        self.child.send({"type": "print", "text": "the job's traceback"})
        self.assertEqual(poll(lambda: self.child.output), ["the job's traceback"])
        for kind, output in (("active", ["the job's traceback"]), ("end", [])):
            self.child.send({"type": kind, "id": 1})
            self.assertEqual((self.receive()["type"], self.child.output), (kind, output))
        self.child.send({"type": "print", "text": "the crash"})
        self.child.send({"type": "exit"})
        self.assertEqual((self.receive(), poll(lambda: self.child.output)), (3, ["the crash"]))

    def test_unchanged_data_is_sent_once(self):
        self.child.send_job({"type": "job"}, {"video": b"1", "text": b"2"})
        self.child.send_job({"type": "job"}, {"video": b"1", "other": b"3"})
        messages = [self.receive() for _ in range(5)]
        self.assertEqual(sorted(each["digest"] for each in messages if "digest" in each), ["other", "text", "video"])
        self.assertEqual(messages[-1], {"type": "job", "inputs": ["other", "video"]})

    def test_data_that_the_previous_job_has_not_used_is_sent_again(self):
        """A child keeps only the data of its latest job."""
        for digest in ("cat", "dog", "cat"):
            self.child.send_job({"type": "job"}, {digest: b"1"})
            self.assertEqual(self.receive(), {"type": "input", "digest": digest})
            self.assertEqual(self.receive(), {"type": "job", "inputs": [digest]})


class Processes(unittest.TestCase):
    def test_channel_checks_lengths(self):
        pipe = io.BytesIO()
        channel.send(pipe, {"type": "result"}, b"abc")
        self.assertEqual(channel.receive(io.BytesIO(pipe.getvalue())), ({"type": "result"}, b"abc"))
        with self.assertRaises(EOFError):
            channel.receive(io.BytesIO(pipe.getvalue()[:-1]))
        with self.assertRaisesRegex(ValueError, "too large"):
            channel.receive(io.BytesIO(channel.LENGTHS.pack(2, 1 << 60) + b"{}"))

    def test_output_is_utf_8_whatever_the_code_page(self):
        code = (
            "import runpy, sys; runpy.run_path(sys.argv[1])['take_pipes'](); "
            "print('\\u2705'); print('\\u98ce', file=sys.stderr)"
        )
        command = [sys.executable, "-B", "-u", "-c", code, process.PROGRAM]
        child = subprocess.run(
            command, env={**os.environ, "PYTHONIOENCODING": "cp1252"}, input=b"", capture_output=True
        )
        self.assertEqual(child.stderr.decode().split(), ["\u2705", "\u98ce"])

    def test_killed_parent_leaves_no_child(self):
        cases = {"the closed pipe": ("", "time.sleep(60)")}
        if sys.platform == "linux":
            cases["the closed pipe"] = "ctypes.CDLL(None).prctl(1, 0)", "time.sleep(60)"
            cases["the kernel, if it is stopped"] = "", "os.kill(os.getpid(), signal.SIGSTOP)"
        for name, (before, hang) in cases.items():
            with self.subTest(name), tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
                pathlib.Path(folder, "comfy.py").write_text(IMPORT.format(before=before, hang=hang))
                with subprocess.Popen([sys.executable, "-B", "-c", PARENT, sources.PACK, folder]) as parent:
                    try:
                        poll(lambda: parent.poll() is not None or list(pathlib.Path(folder).rglob("pid")))
                        (file,) = pathlib.Path(folder).rglob("pid")
                        pid = int(file.read_text())
                        self.assertTrue(is_running(pid))
                    finally:
                        parent.kill()
                if not poll(lambda pid=pid: not is_running(pid)):
                    os.kill(pid, signal.SIGTERM if sys.platform == "win32" else signal.SIGKILL)
                    self.fail("the child has outlived its parent")
