# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A node pack without the program, and the demo model before any setup."""

import os
import shutil
import subprocess
from unittest import mock

import comfy.sd
import torch

from comfyui import wire
from comfyui.cluster import connection
from comfyui.cluster.cluster import DEMO
from comfyui.comfy_internals.host import bundle, installed
from comfyui.errors import ClusterError
from comfyui.setup import updates
from comfyui.sidebar import page, sidebar
from installation.test_setup import HERE, Archive, reply

GIT = shutil.which("git")


class WithoutProgram(Archive):
    def setUp(self):
        super().setUp()
        self.script = self.program.read_bytes()
        shutil.rmtree(self.program.parent)
        self.enterContext(mock.patch.object(bundle, "find_clone", return_value=self.root / "clone"))
        self.enterContext(mock.patch.object(installed, "USUAL_FOLDERS", ("$UNSET/bin", "~/go/bin")))
        self.enterContext(mock.patch.dict(os.environ, HOME=str(self.root), PATH=str(self.root / "path")))
        self.restart_comfyui()

    def install(self, folder, content):
        path = self.root / folder / "distorch"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
        path.chmod(0o755)


class Clone(WithoutProgram):
    def test_one_instruction_until_a_program_is_installed(self):
        self.assert_screen("new", "Set up distorch")
        self.assertNotIn("problem", sidebar.describe(self.cluster))
        with mock.patch.object(page.discovery, "search", side_effect=AssertionError):
            self.assertEqual(page.clusters()["clusters"], [])
        self.assertRaisesRegex(ClusterError, "distorch tab", connection.find)
        self.install("path", b"\0")
        self.assert_screen("failed", "does not report its version")
        self.install("path", b"#!/bin/sh\necho 'version   0.1.9+abc'\n")
        self.assert_screen("failed", "is version 0.1.9")
        self.install("go/bin", self.script)
        self.assert_screen("new", "Add a PC")
        self.begin(reply("inviting", role="first"))
        self.assert_screen("inviting")

    def test_connection_line_needs_no_program(self):
        connection.save(self.server.line())
        self.assert_screen("external")
        self.assertTrue(self.cluster.client().get("/v1"))

    def test_versions(self):
        cases = {"0.2.0": True, "0.10.0": True, "0.3.0-beta.1": True, "0.2.0-beta.3": False, "0.1.9": False, "": False}
        self.assertEqual({version: installed.is_recent(version, "0.2.0") for version in cases}, cases)
        self.assertEqual(installed.read_pack_version(), (HERE.parents[1] / "VERSION").read_text().strip())

    def test_demo_loads_without_a_cluster(self):
        load = self.enterContext(mock.patch.object(comfy.sd, "load_diffusion_model_state_dict"))
        self.assertRaisesRegex(Exception, "part of the distorch program.*distorch tab", self.load, DEMO)
        (self.root / "clone").symlink_to(HERE.parents[1])
        self.assertIs(self.load(DEMO), load.return_value)
        expected, _ = wire.unpack((HERE.parents[1] / "demo" / "demo.safetensors").read_bytes())
        torch.testing.assert_close(load.call_args.args[0], expected)
        self.assertRaisesRegex(Exception, "uses no cluster", self.load, "other.safetensors")
        load.side_effect = RuntimeError("size mismatch")
        self.assertRaisesRegex(Exception, "update ComfyUI", self.load, DEMO)


class GitClone(WithoutProgram):
    def setUp(self):
        super().setUp()
        self.release = installed.read_pack_version()
        for folder in ("clone", "path"):
            (self.root / folder).mkdir()
        (self.root / "path" / "git").symlink_to(GIT)
        self.run_git("init")
        self.first_commit = self.pull()

    def run_git(self, *arguments):
        command = [GIT, "-c", "user.name=test", "-c", "user.email=test@example.com", *arguments]
        return subprocess.run(command, cwd=self.root / "clone", capture_output=True, check=True, text=True).stdout

    def pull(self):
        """Adds a commit, and returns it."""
        self.run_git("commit", "--allow-empty", "-m", "next")
        return self.run_git("rev-parse", "HEAD")[:12]

    def build(self, version, folder="clone/bin"):
        self.install(folder, self.script.replace(b"99.0.0", version.encode()))

    def read_problems(self):
        self.now += updates.CACHE_SECONDS
        problems = self.supervisor.describe()["screen"].get("problems", [])
        return "\n".join(f"{problem['what']} {problem['fix']}" for problem in problems)


class Updates(GitClone):
    def test_pull_build_and_restart_on_a_paired_pc(self):
        self.build(f"{self.release}+{self.first_commit}", "path")
        self.begin(self.ready())
        self.assertEqual(self.read_problems(), "")
        commit = self.pull()
        self.assertRegex(self.read_problems(), f"outdated.*{self.first_commit}.*{commit}.*builds it again")
        self.restart_comfyui()
        self.supervisor.step()
        self.assert_screen("ready", "Update distorch")
        self.build(f"{self.release}+{commit}.dirty")
        self.assertRegex(self.read_problems(), "^distorch was updated.*Restart ComfyUI")
        self.restart_comfyui()
        self.supervisor.step()
        self.assertEqual(self.read_problems(), "")

    def test_program_of_a_tagged_release(self):
        self.run_git("tag", "-m", "release", f"v{self.release}")
        self.build(self.release)
        self.assertEqual(self.read_problems(), "")
        self.pull()
        self.assertIn("outdated", self.read_problems())
        self.assert_screen("new", "Add a PC")
        connection.save(self.server.line())
        self.assertEqual(self.read_problems(), "")

    def test_newer_or_unknown_build_is_not_reported(self):
        for version in ("99.0.0+7622bbe2c9f3", f"{self.release}+devel", self.release):
            self.build(version)
            self.assertEqual(self.read_problems(), "", version)

    def test_plain_copy_in_the_clone_of_comfyui_and_missing_git(self):
        self.build(f"{self.release}+7622bbe2c9f3")
        self.assertIn("outdated", self.read_problems())
        with mock.patch.dict(os.environ, PATH=str(self.root / "empty")):
            self.assertEqual(self.read_problems(), "")
        (self.root / "clone" / ".git").rename(self.root / ".git")
        self.assertEqual(self.read_problems(), "")
