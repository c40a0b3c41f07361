# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The button Set up distorch, with a local module proxy whose toolchain is a shell script."""

import errno
import http.server
import io
import json
import os
import pathlib
import re
import shutil
import threading
import time
import types
import unittest
import zipfile
from unittest import mock

import filelock

from comfyui.cluster import connection
from comfyui.setup import marker, program, supervisor
from comfyui.setup.building import download, go_command, offer, pins, progress, toolchain
from comfyui.setup.building.progress import Progress, Step
from installation.test_clone import GitClone
from installation.test_setup import HERE, reply

SYSTEM = "-".join(program.find_platform())
VERSION = f"v0.0.1-go1.99.5.{SYSTEM}"
ADDRESS = f"/golang.org/toolchain/@v/{VERSION}.zip"
GO = """#!/bin/sh
case "$2" in GOVERSION) echo go%s; exit ;; GOPROXY) echo "$STORED_PROXY"; exit ;; esac
echo "$0" >"$FAKE_MANAGER/used-go"
. "$FAKE_MANAGER/build.sh"
"""
SUCCEED = '/bin/mkdir -p bin && /bin/cp "$FAKE_MANAGER/next/distorch" bin/'
HANG = "echo Compiling 4 packages.; echo runtime; read -r _; exit 1"  # until its standard input closes


def make_zip(files):
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        for name, text in files.items():
            archive.writestr(name, text)
    return content.getvalue()


def make_toolchain(go):
    files = {"bin/go": go, "src/_go.mod": "module std", "src/os/testdata/a": ""}
    return make_zip({f"golang.org/toolchain@{VERSION}/{name}": text for name, text in files.items()})


class Proxy(http.server.BaseHTTPRequestHandler):
    """Serves the toolchain at ADDRESS, also as an HTTP proxy. Its server has content, cut_at and requests."""

    def do_GET(self):
        self.server.requests.append((self.path, self.headers))
        start = int(self.headers.get("Range", "bytes=0-")[6:-1])
        if re.sub("^http://[^/]*", "", self.path) != ADDRESS:
            return self.send_error(500 if self.path.startswith("/broken") else 404)
        if start >= len(self.server.content):
            return self.send_error(416)
        self.send_response(206 if start else 200)
        self.send_header("Content-Length", len(self.server.content) - start)
        self.end_headers()
        self.wfile.write(self.server.content[start : self.server.cut_at])

    def log_message(self, *_):
        pass


class Button(GitClone):
    def setUp(self):
        super().setUp()
        self.clone = (self.root / "clone").rename(self.root / "我的 节点")
        (self.root / "clone").symlink_to(self.clone)
        self.enterContext(mock.patch.object(program.bundle, "find_clone", return_value=self.clone))
        self.folder = self.clone / pins.BUILD_FOLDER
        self.proxy = self.enterContext(http.server.HTTPServer(("127.0.0.1", 0), Proxy))
        self.proxy.content, self.proxy.cut_at, self.proxy.requests = make_toolchain(GO % "1.99.5"), None, []
        threading.Thread(target=self.proxy.serve_forever, args=(0.01,), daemon=True).start()
        self.addCleanup(self.proxy.shutdown)
        self.url = f"http://127.0.0.1:{self.proxy.server_port}"
        for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
            del os.environ[name]
        os.environ["GOPROXY"] = self.url
        self.enterContext(mock.patch.object(download, "DEFAULT_PROXY", f"{self.url}/default"))
        self.disk = self.enterContext(mock.patch.object(shutil, "disk_usage")).return_value
        self.disk.free = 1 << 40
        self.pin(SYSTEM)
        self.prepare_build(SUCCEED, self.first_commit)
        self.restart_comfyui()

    def pin(self, system):
        archives = {system: {"sum": toolchain.compute_checksum(io.BytesIO(self.proxy.content)), "bytes": 76_000_000}}
        pinned = {"version": "go1.99.5", "archives": archives, "library_count": 2, "library_bytes": 80_000_000}
        (self.clone / pins.FILE).parent.mkdir(parents=True, exist_ok=True)
        (self.clone / pins.FILE).write_text(json.dumps(pinned))
        (self.clone / "go.mod").write_text("module example.com/small\n\ngo 1.99.0\n")

    def prepare_build(self, script, commit=""):
        (self.root / "build.sh").write_text(script)
        if commit:
            self.build(f"{self.release}+{commit}", "next")

    def install_go(self, version, folder):
        (self.root / folder).mkdir()
        (self.root / folder / "go").write_text(GO % version)
        (self.root / folder / "go").chmod(0o755)
        os.environ["PATH"] = os.pathsep.join([str(self.root / folder), os.environ["PATH"]])

    def press(self):
        self.assertEqual(self.supervisor.click(offer.BUILD, "")["error"], "")
        self.await_build()

    def await_build(self):
        """Waits for the build's thread, and then handles its click in place of the supervisor's thread."""
        for thread in threading.enumerate():
            if thread.name == "distorch-build":
                thread.join()
        while not self.supervisor._clicks.empty():
            self.supervisor.step(self.supervisor._clicks.get())

    def assert_failure(self, text):
        self.press()
        self.assert_screen("failed", "Try again")
        self.assertRegex(self.read_problems(), text)
        self.assertFalse((self.clone / "bin").exists() or self.user.joinpath(marker.FILE).exists())

    def assert_success(self):
        self.press()
        self.assert_screen("new", "Add a PC")

    def test_one_click_leads_to_the_gpus(self):
        self.assert_screen("new", "Go 1.99.5, the compiler: 76 MB")
        self.assert_screen("new", "libraries: 80 MB")
        self.assertFalse(self.proxy.requests or self.folder.exists(), "nothing may happen before the click")
        self.assert_success()
        root = pathlib.Path((self.root / "used-go").read_text().strip()).parents[1]
        self.assertIn(self.folder, root.parents)
        self.assertEqual(os.listdir(root / "src"), ["go.mod"])
        self.assertEqual(list(self.folder.glob("*.zip")), [])
        self.assertEqual(self.supervisor.click(offer.BUILD, "")["error"], supervisor.STALE)
        self.begin(reply("inviting", role="first"))
        self.assert_screen("inviting")

    def test_installed_go_is_used_if_it_is_new_enough(self):
        self.install_go("1.99rc2", "old")
        os.environ["STORED_PROXY"] = f"{os.environ.pop('GOPROXY')}/stored"
        self.assert_failure("/stored: it answered with status 404")
        self.pin("plan9-386")
        self.assert_failure("Install Go 1.99.0 or newer")
        self.install_go("1.99.0", "new")
        self.assert_success()
        self.assertEqual((self.root / "used-go").read_text().strip(), str(self.root / "new" / "go"))

    def test_cut_off_download_continues_after_a_restart(self):
        self.proxy.cut_at = 100
        self.assert_failure("was cut off")
        self.proxy.cut_at = None
        self.restart_comfyui()
        self.assert_success()
        self.assertEqual(self.proxy.requests[-1][1]["Range"], "bytes=100-")

    def test_wrong_download_is_deleted_and_never_runs(self):
        genuine = self.proxy.content
        for self.proxy.content in (make_toolchain(GO % "1.99.6"), b"<html>Log in to the Wi-Fi</html>"):
            self.assert_failure("wrong checksum")
            self.assertEqual(set(os.listdir(self.folder)) - {"lock"}, set())
        self.proxy.content = genuine
        self.assert_success()

    def test_proxies(self):
        with http.server.HTTPServer(("127.0.0.1", 0), Proxy) as closed:
            nowhere = f"127.0.0.1:{closed.server_port}"
        for os.environ["GOPROXY"], text in (
            (f"http://me:s3cret@{nowhere}", f"^Go could not be downloaded from {nowhere}: .*internet connection"),
            (f"{self.url}/broken,{self.url}", "status 500"),
            (f"off,{self.url}", "names no server"),
        ):
            self.assert_failure(text)
        self.assertNotIn("s3cret", str(self.log.call_args_list))
        os.environ["GOPROXY"] = f"{self.url}/broken|{self.url}/empty, http://me:s3cret@{nowhere}/,direct"
        os.environ["http_proxy"] = self.url
        self.assert_success()
        path, headers = self.proxy.requests[-1]
        self.assertEqual((path, headers["Authorization"]), (f"http://{nowhere}{ADDRESS}", "Basic bWU6czNjcmV0"))

    def test_read_only_folder_and_full_disk(self):
        with mock.patch.object(pathlib.Path, "mkdir", side_effect=OSError(errno.EROFS, "")):
            self.assert_failure("cannot write to .*我的 节点.*writable")
        self.disk.free = 1 << 20
        self.assert_failure("too full")
        self.disk.free = 1 << 40
        with mock.patch.object(pathlib.Path, "touch", side_effect=OSError(errno.ENOSPC, "")):  # the unpacking's end
            self.assert_failure("too full")
        self.assertFalse((self.root / "used-go").exists())
        self.assert_success()
        self.assertEqual(self.proxy.requests[-1][1]["Range"], f"bytes={len(self.proxy.content)}-")

    def test_failures_of_go(self):
        for output, text in (
            ("Building distorch\na.go:3:2: dial tcp: no such host", "libraries could not be downloaded"),
            ("Building distorch\nverifying a@v1: checksum mismatch", "library had the wrong checksum"),
            ("Compiling 2 packages.\nwrite a: no space left on device", "too full"),
            ("Compiling 2 packages.\nmkdir bin: permission denied", "cannot write"),
            ("Compiling 2 packages.\ncompile: signal: killed\nos\nexit status 1", "program: compile: signal: killed"),
        ):
            self.prepare_build(f"echo '{output}'; exit 1")
            self.assert_failure(text)
        self.prepare_build("true")  # A virus scanner has removed the program.
        self.assert_failure("does not let .*distorch run")
        self.assertEqual(len(self.proxy.requests), 1)

    def test_second_tab_second_comfyui_and_cancel(self):
        self.prepare_build(HANG)
        self.supervisor.click(offer.BUILD, "")
        while self.supervisor._builder.status.progress not in (None, Progress(Step.COMPILE, 1, 4)):
            time.sleep(0.005)
        self.assertEqual(self.supervisor.click(offer.BUILD, "")["error"], supervisor.ALREADY_BUILDING)
        self.assert_screen("starting", "Compiling: 1 of 4")
        self.supervisor.click(offer.CANCEL, "")
        self.await_build()
        self.assert_screen("new", "Set up distorch")
        with filelock.FileLock(self.folder / "lock", timeout=0):
            self.assert_failure("Another ComfyUI is building")

    def test_update_restarts_the_manager_only_under_the_pulled_node_pack(self):
        self.assert_success()
        self.begin(self.ready())
        self.prepare_build(SUCCEED, self.pull())
        self.assertIn("outdated", self.read_problems())
        self.press()
        self.assertRegex(self.read_problems(), "^distorch was updated.*Restart ComfyUI")

        commit = self.pull()
        self.restart_comfyui()
        self.supervisor.step()
        self.prepare_build("exit 1")
        self.read_problems()
        self.press()
        self.assert_screen("ready", "could not build")
        self.prepare_build(SUCCEED, commit)
        self.press()
        self.supervisor.step()
        self.assert_screen("ready")
        self.assertEqual((self.read_problems(), self.supervisor._running_version), ("", f"{self.release}+{commit}"))

    def test_new_release_keeps_the_running_manager_without_git(self):
        self.assert_success()
        (self.root / "path" / "git").unlink()
        self.restart_comfyui()
        self.begin(self.ready())
        self.enterContext(mock.patch.object(program.installed, "read_pack_version", return_value="98.0.0"))
        self.build("98.0.0+devel", "next")
        self.press()
        self.assertRegex(self.read_problems(), "^distorch was updated.*Restart ComfyUI")

    def test_program_of_an_older_release_does_not_start_until_it_is_built(self):
        self.assert_success()
        self.begin(self.ready())
        stored = marker.read(), connection.read_managed()
        self.build("0.0.1")
        self.restart_comfyui()
        self.supervisor.step()
        self.assert_screen("failed", "prompts run in ComfyUI alone")
        self.assertIsNone(self.supervisor._manager)
        self.assertEqual((marker.read(), connection.read_managed()), stored)
        self.press()
        self.supervisor.step()
        self.assert_screen("ready")


class Parts(unittest.TestCase):
    def test_pins_match_go_mod_and_the_released_systems(self):
        root, fix = HERE.parents[1], "run make toolchain-pins"
        [version] = re.findall(r"(?m)^toolchain go(\S+)", (root / "go.mod").read_text())
        systems = " ".join(re.findall(r"(?m)^(?:CROSS|SYSTEMS) := (.*)", (root / "Makefile").read_text()))
        for system in re.findall(r"\w+/\w+", systems):
            pinned = pins.read(root, system.replace("/", "-"))
            self.assertEqual(pinned.version, version, fix)
            self.assertRegex(pinned.archive.checksum if pinned.archive else "", r"^h1:\S{43}=$", fix)

    def test_checksum_is_that_of_go(self):
        """Go's own checksum of a go.mod is that of an archive with only this file."""
        archive = io.BytesIO(make_zip({"go.mod": "module golang.org/toolchain\n"}))
        self.assertEqual(toolchain.compute_checksum(archive), "h1:8wlg68NqwW7eMnI1aABk/C2pDYXj8mrMY4TyRfiLeS0=")
        self.assertEqual(toolchain.compute_checksum(io.BytesIO(make_zip({"a\nb": ""}))), "")

    def test_default_proxy_and_scheme(self):
        self.assertEqual(download.list_proxies(""), [(download.DEFAULT_PROXY, False)])
        self.assertEqual(download.list_proxies("example.com/,direct"), [("https://example.com", False)])

    def test_bar_follows_the_output(self):
        lines = ("os", "Building distorch 1", "go: downloading a v1", "Compiling 3 packages.", "os", "# a note")
        state, bars = Progress(Step.PREPARE), []
        for line in (*lines, "example.com/cmd/distorch"):
            state = progress.advance(state, line, 2)
            bars.append(progress.describe(state)["done"])
        self.assertEqual(bars, [20, 25, 30, 35, 55, 55, 95])

    def test_go_gets_the_systems_proxy_and_its_own_folders(self):
        folder = pathlib.Path("folder")
        request = types.SimpleNamespace(getproxies=lambda: {"https": "http://127.0.0.1:7890"})
        self.enterContext(mock.patch.object(go_command.urllib, "request", request))
        with mock.patch.dict(os.environ, {"GOROOT": "other", "GOOS": "js", "GOTOOLCHAIN": "auto"}, clear=True):
            found = go_command.make_environment(folder / "go", folder, folder / "scratch")
        self.assertEqual((found["HTTPS_PROXY"], found["GOTOOLCHAIN"]), ("http://127.0.0.1:7890", "local"))
        self.assertFalse({"GOROOT", "GOOS"} & set(found))
        for name in ("GOCACHE", "GOMODCACHE", "GOTMPDIR"):
            self.assertEqual(pathlib.Path(found[name]).parent, folder)
