# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A node pack without the program, and the demo model before any setup."""

import os
import shutil
from unittest import mock

import comfy.sd
import torch
from test_setup import HERE, Archive, reply

from comfyui import connection, page, wire
from comfyui.cluster import DEMO
from comfyui.endpoint import state as endpoint_state
from comfyui.errors import ClusterError
from comfyui.host import bundle, installed
from comfyui.node_classes import local_demo
from comfyui.ui import sidebar


class Clone(Archive):
    def setUp(self):
        super().setUp()
        self.script = self.program.read_bytes()
        shutil.rmtree(self.program.parent)
        self.enterContext(mock.patch.object(bundle, "find_clone", return_value=self.root / "clone"))
        self.enterContext(mock.patch.object(installed, "USUAL_FOLDERS", ("$UNSET/bin", "~/go/bin")))
        self.enterContext(mock.patch.dict(os.environ, HOME=str(self.root), PATH=str(self.root / "path")))

    def install(self, folder, content):
        path = self.root / folder / "distorch"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
        path.chmod(0o755)

    def test_one_instruction_until_a_program_is_installed(self):
        self.assert_screen("failed", f'Install Go from go.dev/dl, and run `go -C "{self.root / "clone"}" install')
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
        self.assertRaisesRegex(Exception, "part of the distorch program.*go -C", self.load, DEMO)
        (self.root / "clone").symlink_to(HERE.parents[1])
        self.assertIs(self.load(DEMO), load.return_value)
        expected, _ = wire.unpack((HERE.parents[1] / "demo" / "demo.safetensors").read_bytes())
        torch.testing.assert_close(load.call_args.args[0], expected)
        self.assertRaisesRegex(Exception, "uses no cluster", self.load, "other.safetensors")
        load.side_effect = RuntimeError("size mismatch")
        self.assertRaisesRegex(Exception, "update ComfyUI", self.load, DEMO)

    def test_demo_in_the_child_reads_no_connection_file(self):
        self.enterContext(mock.patch.object(endpoint_state.cluster, "fixed_client", object()))
        with mock.patch("builtins.open", side_effect=AssertionError("the confinement forbids this")):
            self.assertFalse(local_demo.is_needed(DEMO))
