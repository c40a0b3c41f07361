# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The Comfy Registry's pack, whose program is in a wheel. make test-install has the real pip."""

import errno
import importlib
import shutil
import subprocess
import sys
import types
import unittest
from unittest import mock

from comfyui.comfy_internals.host import conversion, installed, wheel
from comfyui.setup import install_steps, program
from comfyui.sidebar import sidebar
from installation.test_setup import HERE, Archive

COMMAND = "--force-reinstall an-example==9.9.9b1`"


class Wheel(Archive):
    def setUp(self):
        super().setUp()
        self.script = self.program.read_bytes()
        shutil.rmtree(self.program.parent)
        self.site = self.root / "我的 packages"
        self.program = self.site / "an_example" / "distorch"
        self.metadata = self.site / "an_example-0.dist-info" / "METADATA"
        self.enterContext(mock.patch.object(wheel, "REQUIREMENTS", HERE / "testdata" / "wheel_pins.txt"))
        self.enterContext(mock.patch.object(sys, "path", [*sys.path, str(self.site)]))
        self.list_programs = self.enterContext(mock.patch.object(installed, "list_programs", return_value=[]))

    def install(self, version="9.9.9b1"):
        for file in (self.program, self.metadata):
            file.parent.mkdir(parents=True, exist_ok=True)
        self.metadata.write_text(f"Name: an-example\nVersion: {version}\n")
        self.unpack(self.script, version=version)

    def test_one_instruction_until_the_exact_version_is_installed(self):
        self.assert_screen("failed", "an-example, which has the distorch program, is not installed")
        self.assertNotIn("problem", sidebar.describe(self.cluster))
        for version in ("9.9.8", "10.0.0", "9.9.9b1+7622bbe2c9f3"):
            self.install(version)
            self.assert_screen("failed", f"is version {version}, but this node pack needs 9.9.9b1")
            self.assert_screen("failed", COMMAND)
        self.install()
        self.begin(self.ready())
        self.assert_screen("ready")
        self.assertIn(str(self.program), conversion.describe_command())

    def test_system_without_a_wheel_accepts_an_installed_program(self):
        self.enterContext(mock.patch("platform.machine", return_value="riscv64"))
        self.assert_screen("failed", "-riscv64. Replace this node pack with a clone")
        own = self.root / "distorch"
        own.write_bytes(self.script)
        own.chmod(0o755)
        self.list_programs.return_value = [own]
        self.begin(self.ready())
        self.assert_screen("ready")

    def test_damaged_installation(self):
        faults = (
            (self.program.unlink, "virus scanner"),
            (self.metadata.unlink, "is not installed"),
            (lambda: self.unpack(b"", os="plan9"), "This wheel is for plan9"),
            (lambda: self.program.write_bytes(b"truncated"), "checksum"),
        )
        for cause, text in faults:
            self.install()
            cause()
            self.assertRaisesRegex(program.SetupError, f"{text}.*{COMMAND}", program.install_copy)

    def test_other_version_on_a_paired_pc(self):
        self.install()
        self.begin(self.ready())
        self.install("10.0.0")
        self.assert_screen("ready", COMMAND)
        self.restart_comfyui()
        for _ in range(2):
            self.assertIsNotNone(self.supervisor.step(), "it must keep looking")
        self.assert_screen("failed", COMMAND)
        self.log.assert_called_once()
        self.install()
        self.supervisor.step()
        self.assert_screen("ready")

    def test_program_that_an_installer_has_locked_on_windows(self):
        self.install()
        error = PermissionError(errno.EACCES, "in use")
        error.winerror = 32
        with mock.patch.object(subprocess, "Popen", side_effect=error):
            self.assertIsNotNone(self.begin(self.ready()), "it must retry")
        self.assert_screen("starting", "such as an installer, has locked")
        self.supervisor.step()
        self.assert_screen("ready")


class Commands(unittest.TestCase):
    def pretend(self, platform, python=""):
        flags = types.SimpleNamespace(no_user_site=1)
        self.enterContext(mock.patch.object(install_steps, "sys", platform=platform, executable=python, flags=flags))

    def test_quotes(self):
        cases = (
            ("win32", r"D:\我的 节点", r'"D:\我的 节点"'),
            ("win32", r"D:\Al's $5", r"'D:\Al''s $5'"),
            ("linux", "/我的 $nodes", "'/我的 $nodes'"),
        )
        for platform, python, quoted in cases:
            self.pretend(platform, python)
            advice = install_steps.advise_installing_wheel(wheel.Requirement("an-example", "9.9.9b1", True))
            self.assertIn(f"{quoted} ", advice)

    def test_pip_and_uv_on_windows(self):
        self.pretend("win32", r"D:\我的 AI\python.exe")
        installers = {
            True: r'& "D:\我的 AI\python.exe" -s -m pip install',
            False: r'uv pip install --python "D:\我的 AI\python.exe"',
        }
        for has_pip, installer in installers.items():
            with mock.patch.object(importlib.util, "find_spec", return_value=has_pip):
                advice = install_steps.advise_installing_wheel(wheel.Requirement("an-example", "9.9.9b1", True))
            self.assertIn(f"`{installer} {COMMAND} in PowerShell", advice)
