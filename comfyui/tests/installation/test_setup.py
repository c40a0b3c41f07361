# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The pack's side of the setup, with fake_manager.py as the program."""

import asyncio
import errno
import hashlib
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import types
import unittest
from unittest import mock

import case
import folder_paths

from comfyui.cluster import connection
from comfyui.cluster.client import Client
from comfyui.comfy_internals.host import bundle, installed, private_file, user_settings
from comfyui.comfy_internals.host import state as host_state
from comfyui.comfy_internals.host.json_file import JsonFile
from comfyui.comfy_internals.host.removal import Removal
from comfyui.errors import ClusterError
from comfyui.setup import data_dirs, guard, marker, pipe, program, routes, screens, supervisor
from comfyui.setup.supervisor import Click, Supervisor
from comfyui.setup.switch import USE_OTHER_PCS
from comfyui.sidebar import page, sidebar

HERE = pathlib.Path(__file__).resolve().parents[1]
ROUTE = "distorch.route"
SHARES = "distorch.shareSingleImages"
VIDEOS = "distorch.divideVideos"
GREETING = {"python": "pythön"}
OWN = {"Host": "127.0.0.1:8188", "Origin": "http://127.0.0.1:8188", "Sec-Fetch-Site": "same-origin"}

# Starts a manager, replaces itself as ComfyUI-Manager does, and waits for the manager's exit.
RESTART = """
import os, sys, types
sys.modules["comfyui"] = types.ModuleType("comfyui")
sys.modules["comfyui"].__path__ = [sys.argv[1]]
from comfyui.setup.pipe import Manager
manager = Manager(sys.argv[2], {})
manager.ask()
os.execv(sys.executable, [sys.executable, "-c", "import os; os.wait()"])
"""


def reply(state, *actions, **fields):
    return {
        "screen": {"state": state, "title": "", "text": "", "actions": [{"id": action} for action in actions]},
        **fields,
    }


class Archive(case.Connected):
    """A pack with a program, and without a connection."""

    def setUp(self):
        super().setUp()
        self.root, self.now = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory())).resolve(), 0.0
        self.user, self.program = self.root / "user", self.root / "bin" / "distorch"
        variables = {
            "DISTORCH_TEST_USER": str(self.user),
            "FAKE_MANAGER": str(self.root),
            "DISTORCH_CONNECTION": "",
            "DISTORCH_WAIT_MINUTES": "1",
        }
        self.enterContext(mock.patch.object(host_state, "removal", Removal()))
        self.data_dir = self.enterContext(tempfile.TemporaryDirectory())
        self.enterContext(mock.patch.dict(os.environ, variables, DISTORCH_DATA_DIR=self.data_dir))
        self.enterContext(mock.patch.object(bundle, "FOLDER", self.program.parent))
        self.log = self.enterContext(mock.patch.object(supervisor.log, "warning"))
        self.count_gpus = self.enterContext(mock.patch.object(program, "count_gpus", return_value=1))
        self.program.parent.mkdir()
        self.unpack(f"#!{sys.executable} -IS\n".encode() + (HERE / "fake_manager.py").read_bytes())
        self.supervisor = Supervisor(lambda: GREETING, lambda: self.now)
        self.addCleanup(lambda: self.supervisor._close_manager())

    def unpack(self, content, **manifest):
        self.program.write_bytes(content)
        system, arch = program.find_platform()
        manifest = {"os": system, "arch": arch, "sha256": hashlib.sha256(content).hexdigest(), **manifest}
        self.program.with_name("program.json").write_text(json.dumps(manifest))

    def restart_comfyui(self):
        self.supervisor._close_manager()
        self.supervisor = Supervisor(lambda: GREETING, lambda: self.now)

    def poll(self, answer, by_action=()):
        (self.root / "replies.json").write_text(json.dumps({"": answer, **dict(by_action)}))
        return self.supervisor.step()

    def begin(self, answer):
        self.supervisor.step(Click("add-pc"))
        return self.poll(answer)

    def ready(self, **fields):
        return reply("ready", "remove", role="first", connection=self.server.line(), **fields)

    def read_requests(self):
        return [json.loads(line) for line in (self.root / "log").read_text().splitlines()]

    def assert_screen(self, state, text=""):
        screen = self.supervisor.describe()["screen"]
        self.assertEqual(screen["state"], state, screen)
        self.assertIn(text, str(screen))


class Supervision(Archive):
    def test_nothing_runs_before_the_first_click(self):
        self.assertIsNone(self.supervisor.step())
        self.assertEqual(self.supervisor.click("remove", "")["error"], supervisor.STALE)
        self.assert_screen("new", "Share this GPU")
        self.assertEqual(os.listdir(self.root), ["bin"])

    def test_second_comfyui_uses_the_setup_after_one_click(self):
        state = pathlib.Path(self.data_dir, data_dirs.MANAGER_STATE)
        state.parent.mkdir()
        for content, text in (
            ("{", "Add a PC"),
            ("[]", "Add a PC"),
            ('{"role": ""}', "Add a PC"),
            ('{"role": "first"}', "already set up"),
        ):
            state.write_text(content)
            self.assertIsNone(self.supervisor.step())
            self.assert_screen("new", text)
        self.supervisor.step(Click(screens.RETRY))
        self.poll(self.ready(pairings=1))
        self.assertEqual(self.read_requests(), [GREETING])
        self.assertTrue(connection.given() and user_settings.read()[USE_OTHER_PCS])

    def test_first_click_is_delivered_once(self):
        self.begin(reply("starting"))
        self.poll(reply("new", "add-pc"), {"add-pc": reply("inviting", role="first")})
        self.assert_screen("inviting")
        self.assertTrue(connection.is_managed())
        self.poll(reply("ready", "add-pc"))
        self.restart_comfyui()
        self.poll(reply("ready", "add-pc"))
        self.assert_screen("ready")
        self.assertEqual(self.read_requests(), [GREETING, {"action": "add-pc", "value": ""}, "closed", GREETING])

    def test_error_of_a_click_stays_until_the_state_changes(self):
        self.begin(reply("searching", "join"))
        self.poll(reply("searching", "join"), {"join": reply("searching", "join", error="no address")})
        self.supervisor.step(Click("join", "<b>"))
        self.supervisor.step()
        self.assertEqual(
            (self.supervisor.describe()["error"], self.read_requests()[-1]["value"]), ("no address", "<b>")
        )
        self.poll(reply("confirming"))
        self.assertEqual(self.supervisor.describe()["error"], "")

    def test_first_click_does_not_pair_a_sharing_pc_again(self):
        self.supervisor.step(Click("share-gpu", ""))
        self.poll(reply("waiting", "share-gpu", role="second"))
        self.assertEqual(self.read_requests(), [GREETING])

    def test_removal_deletes_the_packs_settings(self):
        self.begin(self.ready(pairings=1))
        user_settings.write_all({"other": 1, ROUTE: "attic", "distorch.gpus": {"attic": False}})
        self.poll(reply("removed"))
        self.assertEqual(user_settings.read(), {"other": 1})

    def test_removal_by_a_command_deletes_the_packs_settings(self):
        self.begin(self.ready(pairings=1))
        self.restart_comfyui()
        shutil.rmtree(self.root / "copy")
        self.supervisor.step()
        self.assertEqual(user_settings.read(), {})

    def test_a_prompt_that_outlasts_a_removal_writes_no_file(self):
        file = JsonFile("distorch-gpu-times.json", "the GPUs' times")
        self.begin(self.ready())
        self.poll(reply("removed"))
        self.assertEqual((file.write({}), os.listdir(self.user)), (False, []))
        connection.save("mine")
        self.assertTrue(file.write({}), "distorch is in use again")

    def test_failure_is_logged_once(self):
        failed = {"screen": {"state": "failed", "actions": [], "problems": [{"what": "The port is taken."}]}}
        self.begin(failed)
        self.poll(failed)
        self.assertEqual(str(self.log.call_args_list).count("port is taken"), 1)

    def test_crashes_back_off_and_reset(self):
        self.assertEqual([self.begin("crash"), self.poll("garbage"), self.poll("crash")], [1, 2, 4])
        self.assert_screen("failed", "exit code 1: cannot use")
        self.assertNotIn("s3cret", f"{self.supervisor.describe()} {self.log.call_args_list}")
        self.poll(reply("new", "add-pc"))
        self.assert_screen("new", "restarted 3 times")
        self.assertEqual(self.read_requests()[-1], GREETING)
        self.now += supervisor.STABLE_SECONDS
        self.assertEqual([self.poll(self.ready()), self.poll("crash")], [supervisor.IDLE_SECONDS, 1])

    def test_hanging_manager_is_killed(self):
        self.begin(self.ready())
        process = self.supervisor._manager._process
        with mock.patch.object(pipe, "REPLY_SECONDS", 0):
            self.assertEqual(self.poll("hang"), 1)
        self.assertIsNotNone(process.poll())
        self.assert_screen("starting", "did not answer")

    def test_manager_exits_at_execv(self):
        self.poll(self.ready())
        subprocess.run(
            [sys.executable, "-Bc", RESTART, HERE.parent, program.install_copy()], check=True, timeout=case.HANG_SECONDS
        )
        self.assertEqual(self.read_requests()[-1], "closed")

    def test_removal_deletes_only_the_files_of_the_pack(self):
        self.begin(self.ready())
        connection.save("mine")
        (self.user / "distorch-times.json").touch()
        (self.user / "distorch-kernels" / "gpu").mkdir(parents=True)
        self.poll({"screen": {"state": "removing", "items": ["keys"], "actions": []}})
        self.assert_screen("removing", "distorch-times.json")
        self.assertIsNone(self.poll(reply("removed")))
        self.assertEqual((os.listdir(self.user), self.read_requests()[-1]), ([connection.FILE], "closed"))

    def test_removal_by_a_command_is_not_undone(self):
        self.begin(self.ready())
        self.restart_comfyui()
        shutil.rmtree(self.root / "copy")
        self.assertIsNone(self.supervisor.step())
        self.assert_screen("new")
        self.assertEqual((os.listdir(self.user), (self.root / "copy").exists()), ([], False))

    def test_full_user_directory_is_reported_and_retried(self):
        with mock.patch.object(os, "replace", side_effect=OSError(errno.ENOSPC, "No space left")):
            self.begin(self.ready())
        self.assert_screen("ready", "No space left")
        self.assertEqual(os.listdir(self.user), [])
        self.supervisor.step()
        self.assertTrue(connection.given() and marker.read())

    def test_each_pairing_turns_the_switch_on_once(self):
        self.begin(self.ready())
        self.assertEqual(user_settings.read(), {})
        private_file.write(user_settings.find_file(), '{"half')
        self.poll(self.ready(pairings=1))
        self.assertIsNone(user_settings.read())
        private_file.write(user_settings.find_file(), '{"other": 1}')
        self.supervisor.step()
        self.assertEqual(
            user_settings.read(), {"other": 1, USE_OTHER_PCS: True, ROUTE: "automatic", SHARES: True, VIDEOS: True}
        )
        self.assertRegex(self.supervisor.describe()["notice"]["text"], "Use my other GPUs.*Automatic")
        user_settings.write(USE_OTHER_PCS, False)
        self.assertNotIn("notice", self.supervisor.describe())
        self.restart_comfyui()
        for pairings, is_on in ((1, False), (2, True)):
            self.poll(self.ready(pairings=pairings))
            self.assertIs(user_settings.read()[USE_OTHER_PCS], is_on)

    def test_only_a_new_setup_gets_the_automatic_route(self):
        automatic = {ROUTE: "automatic", SHARES: True, VIDEOS: True}
        cases = (  # Each has the stored settings, and the values that the next pairing adds.
            ({USE_OTHER_PCS: False}, automatic),
            ({USE_OTHER_PCS: False}, {}),
            ({USE_OTHER_PCS: True}, {}),
            ({SHARES: False}, {ROUTE: "automatic", VIDEOS: True}),
            ({ROUTE: "here"}, {SHARES: True, VIDEOS: True}),
        )
        self.begin(self.ready())
        for pairings, (stored, added) in enumerate(cases, 1):
            private_file.write(user_settings.find_file(), json.dumps(stored))
            self.poll(self.ready(pairings=pairings))
            self.assertEqual(user_settings.read(), {**stored, **added, USE_OTHER_PCS: True})
            self.assertEqual("Automatic" in self.supervisor.describe()["notice"]["text"], ROUTE in added)

    def test_first_pairing_keeps_the_route_of_a_cluster_that_commands_have_set_up(self):
        user_settings.write(USE_OTHER_PCS, True)
        self.begin(self.ready(pairings=1))
        self.assertEqual(user_settings.read(), {USE_OTHER_PCS: True})


class BadPrograms(Archive):
    def test_faults_that_show_before_a_click(self):
        self.enterContext(mock.patch.object(installed, "list_programs", return_value=[]))
        faults = (
            (self.program.unlink, "virus scanner"),
            (lambda: self.unpack(b"", os="plan9"), "This archive is for plan9"),
            (lambda: self.program.with_name("program.json").write_text("[]"), "missing or damaged"),
            (lambda: shutil.rmtree(self.program.parent), "The distorch program is missing"),
        )
        for cause, text in faults:
            cause()
            self.assert_screen("failed", text)
            self.assert_screen("failed", f"distorch-comfyui-{'-'.join(program.find_platform())}.zip")

    def test_faults_that_show_at_the_start(self):
        faults = (
            ((self.root / "full").touch, "no space left"),
            (lambda: self.program.write_bytes(b"cut off"), "checksum"),
            (lambda: self.unpack(b"\0"), "not a program for this PC"),
        )
        for cause, text in faults:
            cause()
            self.assertIsNone(self.begin(self.ready()))
            self.assert_screen("failed", text)
            self.supervisor.step(Click(screens.GIVE_UP))
            self.assert_screen("new")

    def test_blocked_program_waits_for_a_click(self):
        self.supervisor.step(Click("add-pc"))
        for code, text in (
            (4551, "Smart App Control"),
            (1260, "group policy"),
            (225, "virus scanner"),
            (None, "does not allow"),
        ):
            error = PermissionError(errno.EACCES, "denied")
            error.winerror = code
            with mock.patch.object(subprocess, "Popen", side_effect=error):
                self.assertIsNone(self.supervisor.step())
            self.assert_screen("failed", text)
            self.supervisor.step(Click(screens.RETRY))
        self.poll(reply("new", "add-pc"), {"add-pc": reply("inviting")})
        self.assert_screen("inviting")

    def test_quarantine_of_macos(self):
        with mock.patch.object(program, "find_platform", return_value=("darwin", "arm64")):
            self.unpack(b"#!/bin/sh\nkill -9 $$\n")
            self.begin(self.ready())
        self.assert_screen("failed", "Privacy & Security")


class Connections(Archive):
    def test_managed_line_works_and_stays_private(self):
        self.begin(self.ready(data_dir=str(self.root / "data")))
        self.poll("crash")
        self.assertTrue(self.cluster.client().get("/v1"))
        self.assertNotIn(connection.PREFIX, str(self.supervisor.describe()))
        self.assertEqual((self.user / connection.MANAGED_FILE).stat().st_mode & 0o777, 0o600)
        self.assertIn(str(self.root / "data"), data_dirs.list_hidden_paths([]))

    def test_models_in_the_data_directory_stay_readable(self):
        marker.write(marker.Marker(data_dir=str(self.root)))
        hidden = data_dirs.list_hidden_paths([str(self.user / "models")])
        self.assertEqual([path for path in hidden if path.startswith(str(self.root))], [str(self.root / "bin")])

    def test_configured_line_prevents_the_first_click(self):
        connection.save(self.server.line())
        self.assert_screen("external", connection.FILE)
        self.assertEqual(self.supervisor.click("add-pc", "")["error"], supervisor.STALE)

    def test_configured_line_takes_precedence(self):
        self.begin(reply("starting"))
        connection.save(self.server.line(token="mine"))
        self.poll(self.ready())
        self.assertEqual(connection.find().token, "mine")
        self.assert_screen("ready", "remove that line")

    def test_second_pc_has_no_error_and_no_dialog(self):
        self.begin(self.ready())
        self.poll(reply("ready", role="second"))
        content = sidebar.describe(self.cluster)
        self.assertEqual((content.pop("view")["alerts"], content), ((), {"state": "no_connection"}))
        with mock.patch.object(page.discovery, "search", side_effect=AssertionError):
            self.assertEqual(page.clusters()["clusters"], [])
        self.assertRaisesRegex(ClusterError, "distorch tab", connection.find)

    def test_sidebar_names_no_command(self):
        connection.set_managed("")
        self.assertNotIn("problem", sidebar.describe(self.cluster))
        connection.set_managed(self.server.line(token="revoked"))
        self.assertIn("restart ComfyUI", sidebar.describe(self.cluster)["problem"]["fix"])
        paused = {"severity": "note", "check": "pause", "text": "", "fix": "Run `distorch resume`."}
        fixes = self.list_fixes(
            {"name": "den", "state": "ready"}, {"name": "{attic}", "state": "missing", "problems": [paused]}
        )
        self.assertEqual([("{attic}" in fix, "`" in fix) for fix in fixes], [(True, False)] * 2)

    def test_fault_of_an_own_gpu_is_left_to_the_setup_screen(self):
        connection.set_managed(self.server.line())
        hidden = {"severity": "warning", "check": "card", "text": "It does not use its RTX 3060."}
        fixes = self.list_fixes(
            *({"name": name, "state": "ready", "problems": [dict(hidden)]} for name in ("den", "attic"))
        )
        self.assertEqual(fixes, ["Open the distorch tab or page on attic, which shows the fix."])

    def test_starting_pc_does_not_report_itself_as_missing(self):
        connection.set_managed(self.server.line())
        self.assertEqual(self.list_fixes({"name": "den", "state": "missing"}, {"name": "attic", "state": "ready"}), [])

    def list_fixes(self, *machines):
        with (
            mock.patch.dict(os.environ, DISTORCH_LOCAL_NODES="den"),
            mock.patch.object(Client, "get", return_value={"machines": list(machines)}),
        ):
            return [limit["fix"] for limit in sidebar.describe(self.cluster)["limits"]]


class Routes(unittest.TestCase):
    def setUp(self):
        self.handlers, self.app = {}, types.SimpleNamespace(frozen=False, on_startup=[])
        table = {
            method: lambda path, method=method: lambda f: self.handlers.update({(method, path): f})
            for method in ("get", "post")
        }
        self.server = types.SimpleNamespace(app=self.app, routes=types.SimpleNamespace(**table))
        web = types.SimpleNamespace(Response=lambda status, text: status, json_response=lambda *_, **__: 200)
        self.enterContext(mock.patch.dict(sys.modules, aiohttp=mock.Mock(web=web)))
        self.supervisor = self.enterContext(mock.patch.object(routes, "Supervisor")).return_value
        self.supervisor.click.return_value = {"screen": screens.NEW}
        self.enterContext(mock.patch.object(routes, "endpoint_state"))

    def send(self, method, body=b'{"id": "join", "value": " den "}', **fields):
        fields = {"remote": "127.0.0.1", "headers": OWN, "content_type": "application/json", **fields}
        request = types.SimpleNamespace(
            read=mock.AsyncMock(return_value=body), version=(1, 1), transport=mock.Mock(), **fields
        )
        request.transport.get_extra_info.return_value = ("127.0.0.1", 0)
        return asyncio.run(self.handlers[method, "/distorch/setup"](request))

    def test_supervisor_starts_with_the_server_and_never_in_a_child(self):
        with mock.patch.dict(os.environ, {routes.CHILD_VARIABLE: "1"}):
            routes.install(self.server, dict)
        self.assertEqual((self.handlers, self.app.on_startup), ({}, []))
        routes.install(self.server, dict)
        self.supervisor.start.assert_not_called()
        asyncio.run(self.app.on_startup[0](None))
        self.supervisor.start.assert_called_once()

    def test_only_a_local_click_reaches_the_supervisor(self):
        routes.install(self.server, dict)
        self.assertEqual([self.send(method, remote="192.0.2.7") for method in ("get", "post")], [403, 403])
        self.assertEqual(self.send("post", content_type="text/plain"), 400)
        for body in (b"", b"[]", b"\xff", b'{"id": 1}', b'{"id": "a", "python": "b"}', b'{"id": "%s"}' % (b"a" * 2000)):
            self.assertEqual(self.send("post", body), 400, body)
        self.assertEqual(self.send("post"), 200)
        self.assertEqual(self.supervisor.mock_calls, [mock.call.click("join", "den")])

    def test_guard(self):
        for peer, host in (("127.0.0.1", "LOCALHOST:8188"), ("::1", "[::1]:8188"), ("::ffff:127.0.0.1", "127.0.0.1")):
            self.assertEqual(guard.find_refusal(peer, {"Host": host, "Origin": f"http://{host}"}), "")
        for peer in (None, "192.0.2.7", "::ffff:192.0.2.7"):
            self.assertIn("another PC", guard.find_refusal(peer, OWN))
        refused = {
            "proxy": [{name: ""} for name in ("Forwarded", "X-Forwarded-For", "X-Real-IP", "Via", "CF-Connecting-IP")],
            "host name": [
                {"Host": host} for host in ("", "den:8188", "127.0.0.1.example", "localhost@example", "0.0.0.0")
            ],
            "website": [{"Origin": "null"}, {"Origin": "http://127.0.0.1:81"}, {"Sec-Fetch-Site": "same-site"}],
        }
        for reason, changes in refused.items():
            for change in changes:
                self.assertIn(reason, guard.find_refusal("127.0.0.1", {**OWN, **change}), change)

    def test_greeting(self):
        folders = {"vae": ([HERE], set()), "custom_nodes": (["packs"], set())}
        self.enterContext(mock.patch.object(folder_paths, "folder_names_and_paths", folders, create=True))
        for listen, url in (("0.0.0.0,::", "http://127.0.0.1:81"), ("::1", "http://[::1]:81"), ("192.0.2.7", "")):
            sys.modules["comfy.cli_args"] = mock.Mock(args=mock.Mock(listen=listen, port=81, tls_keyfile=None))
            found = routes.describe_comfyui()
            self.assertEqual(
                (found["comfyui_url"], found["folders"], found["python"]), (url, {"vae": [str(HERE)]}, sys.executable)
            )
        python, *_, child, flag, description = found["guest_command"]
        expected = os.path.join(folder_paths.get_user_directory(), "distorch-guest.json")
        self.assertEqual(
            (python, os.path.isfile(child), flag, description), (sys.executable, True, "--guest", expected)
        )
