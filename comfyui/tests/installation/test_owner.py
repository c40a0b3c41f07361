# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Telling the PC's owner from a visitor: codes, the terminal, local proxies, and the bodies of requests."""

import asyncio
import json
import os
import pathlib
import re
import tempfile
import types
import unittest
from unittest import mock

import case  # noqa: F401  It installs the doubles.
import folder_paths
import psutil
from aiohttp import web

from comfyui.comfy_internals.host import request_bodies
from comfyui.setup import guard, local_proxy, owner_codes, screens, terminal
from comfyui.setup import state as setup_state
from comfyui.setup.owner_codes import CodeError

PEER_PORT = 50000
OWN_PORT = 8188


class Codes(unittest.TestCase):
    def setUp(self):
        self.now = 1000.0
        self.printed = []
        self.codes = owner_codes.OwnerCodes(self.printed.append, lambda: self.now)

    def ask(self):
        self.codes.show_code()
        return re.search(r"\w{4}-\w{4}", self.printed[-1])[0]

    def assert_refused(self, code, text):
        self.assertRaisesRegex(CodeError, text, self.codes.redeem, code)

    def test_code_works_once_and_its_session_ends(self):
        self.assert_refused("", "No code is valid")
        code = self.ask()
        token = self.codes.redeem(f" {code.lower().replace('-', ' ')} ")
        self.assertEqual([self.codes.has_session(text) for text in (token, "", code, "\ud800")], [True] + [False] * 3)
        self.assert_refused(code, "works only once")
        self.assertNotEqual(self.ask(), code)
        self.assert_refused(code, "works only once")
        self.now += owner_codes.SESSION_SECONDS
        self.assertFalse(self.codes.has_session(token))

    def test_code_expires(self):
        code = self.ask()
        self.now += owner_codes.CODE_MINUTES * 60
        self.assert_refused(code, "has expired")
        self.assertTrue(self.codes.redeem(self.ask()))

    def test_asking_again_gives_no_further_attempts(self):
        code = self.ask()
        for left in (4, 3, 2, 1):
            self.assert_refused("wröng", f"Attempts left: {left}")
            self.now += owner_codes.PRINT_SECONDS
            self.assertEqual(self.ask(), code)
        self.assert_refused("", "Wait 60 s")
        self.assert_refused(code, "cancelled")
        self.assertRaisesRegex(CodeError, "Wait 60 s", self.codes.show_code)
        self.now += owner_codes.LOCK_SECONDS
        self.assert_refused(code, "No code is valid")
        self.assertTrue(self.codes.redeem(self.ask()))

    def test_visitor_cannot_flood_the_terminal(self):
        for _ in range(50):
            self.ask()
        self.assertEqual(len(self.printed), 1)

    def test_session_counts_only_as_the_owner(self):
        self.enterContext(mock.patch.object(setup_state, "owner_codes", self.codes))
        request = web.Request(b"", {guard.TOKEN_HEADER: "guess"}, {}, "192.0.2.7")
        self.assertIn("another PC", asyncio.run(guard.find_owner_refusal(request)))
        request.headers[guard.TOKEN_HEADER] = self.codes.redeem(self.ask())
        self.assertEqual(asyncio.run(guard.find_owner_refusal(request)), "")
        self.assertIn("another PC", asyncio.run(guard.find_local_refusal(request)))

    def test_visitor_sees_only_the_state(self):
        screen = {"state": "confirming", "title": "Compare", "text": "den", "digits": "123 456", "actions": []}
        self.assertEqual(screens.summarise(screen), {"state": "confirming", "title": "Compare"})
        self.assertIn("not paired", screens.summarise(screens.NEW)["title"])


class Terminal(unittest.TestCase):
    def setUp(self):
        self.root = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.console = self.root / "console"
        self.enterContext(mock.patch.object(terminal, "CONSOLE", str(self.console)))
        for kind in ("user", "input", "output", "temp"):
            (self.root / kind / "default").mkdir(parents=True)
            self.enterContext(mock.patch.object(folder_paths, f"get_{kind}_directory", return_value=self.root / kind))

    def print_to(self, path):
        with open(path, "wb") as file, mock.patch.object(terminal, "STANDARD_ERROR", file.fileno()):
            with mock.patch("sys.stdout", None), mock.patch("sys.stderr", None), self.assertNoLogs():
                terminal.print_secret("secret\n")

    def test_container_has_only_a_pipe(self):
        reader, writer = os.pipe()
        self.print_to(writer)
        with open(reader, "rb") as file:
            self.assertEqual(file.read(), b"secret\n")

    def test_redirected_output_also_reaches_the_console(self):
        self.console.touch()
        self.print_to(self.root / "service.log")
        self.assertEqual((self.root / "service.log").read_bytes(), b"secret\n")
        self.assertEqual(self.console.read_bytes(), b"secret\r\n")

    def test_served_file_gets_no_code(self):
        for path in (
            os.devnull,
            *(self.root / kind / "default" / "log" for kind in ("user", "input", "output", "temp")),
        ):
            self.assertRaisesRegex(CodeError, "no terminal", self.print_to, path)
            self.assertEqual(pathlib.Path(path).read_bytes(), b"")


def make_socket(status, address, port, remote_port=0, pid=None):
    return types.SimpleNamespace(status=status, laddr=(address, port), raddr=("127.0.0.1", remote_port), pid=pid)


def make_peer(pid, status="ESTABLISHED"):
    return make_socket(status, "127.0.0.1", PEER_PORT, OWN_PORT, pid)


class Proxies(unittest.TestCase):
    def setUp(self):
        self.process = self.enterContext(mock.patch.object(psutil, "Process")).return_value
        self.process.name.return_value = "peer"
        self.process.parent.return_value.pid = 6
        self.process.uids.return_value.real = 998
        self.list_sockets = self.enterContext(mock.patch.object(psutil, "net_connections"))

    def is_proxy(self, *sockets):
        self.list_sockets.return_value = [make_socket("LISTEN", "0.0.0.0", OWN_PORT, pid=1), *sockets]
        return local_proxy.is_proxy(PEER_PORT, OWN_PORT)

    def test_program_that_listens_on_the_network(self):
        for address, expected in (("0.0.0.0", True), ("::", True), ("192.0.2.7", True), ("127.0.0.1", False)):
            self.assertEqual(self.is_proxy(make_peer(7), make_socket("LISTEN", address, 80, pid=7)), expected, address)

    def test_only_a_parent_of_the_same_program_counts(self):
        for name, expected in (("peer", True), ("desktop", False)):
            self.process.parent.return_value.name.return_value = name
            self.assertEqual(self.is_proxy(make_peer(7), make_socket("LISTEN", "::", 80, pid=6)), expected)

    def test_hidden_process_is_judged_by_its_account(self):
        table = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()), "tcp")
        self.enterContext(mock.patch.object(local_proxy, "LINUX_TABLES", ("missing", table)))
        for uid, expected in ((0, True), (33, True), (65534, True), (998, False), (1000, False), (200_000, False)):
            table.write_text(f"heading\n 0: 0100007F:C350 0100007F:1FFC 01 0:0 00:0 0 {uid} 0 1234\n")
            self.assertEqual(self.is_proxy(make_peer(None), make_socket("LISTEN", "::", 22)), expected, uid)

    def test_closed_connection_hides_nothing(self):
        self.assertTrue(self.is_proxy())
        self.assertTrue(self.is_proxy(make_peer(None, "FIN_WAIT2")))
        self.assertTrue(asyncio.run(local_proxy.Detector().is_proxied(None)))

    def test_system_without_a_list_keeps_its_owner(self):
        self.list_sockets.side_effect = psutil.Error
        self.assertFalse(self.is_proxy())

    def test_signs_in_the_request(self):
        self.list_sockets.return_value = []
        request = web.Request(b"", {"Host": "127.0.0.1:8188", "Referer": "http://127.0.0.1:8188/a/b"}, {}, "127.0.0.1")
        self.assertEqual(asyncio.run(guard.find_owner_refusal(request)), "")
        with mock.patch.object(request, "version", (1, 0)):
            self.assertIn("proxy", asyncio.run(guard.find_owner_refusal(request)))
        request.headers["Referer"] = "http://den/"
        self.assertIn("proxy", asyncio.run(guard.find_owner_refusal(request)))


class Bodies(unittest.TestCase):
    """tests/real/visitor.py sends such bodies to every route of a real ComfyUI."""

    def test_depth(self):
        limit = request_bodies.MAX_DEPTH
        for text in ("distorch1.abc", "", json.dumps("[" * 1000), "[" * limit + "1" + "]" * limit):
            self.assertFalse(request_bodies.is_too_deep(text), text[:20])
        for text in ("[" * 100_000, '{"a":' * limit + "{}" + "}" * limit):
            self.assertTrue(request_bodies.is_too_deep(text), text[:20])
