# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The origins of node packs, which another PC needs to download them."""

import os
import pathlib
import tempfile
import unittest
from unittest import mock

from comfyui.workers.planning import catalog, origins

COMMIT = "c" * 40
# TestDigestIsTheNodePacks in cmd/internal/setup/pytorch expects the same digest for these files.
CODE = {name: f"{name}\r\n" for name in ("a/b.py", "a.py", "tests/c.py", ".hidden/d.py", "e.txt")}
DIGEST = "51ab87dc46edde77e8f273ca3770f2e01114fd6e03fad3eb1c548515d0575232"


def describe_pack(files):
    with tempfile.TemporaryDirectory() as folder:
        for name, text in {**CODE, **files}.items():
            path = pathlib.Path(folder, name)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(text.encode())
            os.utime(path, (0, 0))
        return origins.describe_pack(folder)


def describe(files):
    found = describe_pack(files)
    return found["source"], found["revision"], found["digest"]


def make_config(url):
    return {".git/config": f'[remote "fork"]\n\turl = https://example.com/x/y\n[remote "origin"]\n\turl = {url}\n'}


class Origins(unittest.TestCase):
    def test_a_remote_becomes_an_https_address_without_a_login(self):
        for url in ("https://example.com/me/a/", "https://me:secret@example.com/me/a.git", "git@example.com:me/a.git"):
            found = describe({**make_config(url), ".git/HEAD": f"{COMMIT}\n"})
            self.assertEqual(found, ("https://example.com/me/a", COMMIT, DIGEST))

    def test_a_branch_is_resolved(self):
        clone = {**make_config("https://example.com/me/a"), ".git/HEAD": "ref: refs/heads/main\n"}
        clone[".git/packed-refs"] = f"# sorted\n{'a' * 40} refs/heads/mainline\n{COMMIT} refs/heads/main\n"
        self.assertEqual(describe(clone)[1], COMMIT)
        self.assertEqual(describe({**clone, ".git/refs/heads/main": "b" * 40})[1], "b" * 40)

    def test_a_pack_from_the_registry_has_its_id_and_version(self):
        project = '[tool.a]\nname = "b"\n[project]\nname = "Some-Pack"\nversion="1.2.3" # note\n[tool.c]\nversion = "9"'
        self.assertEqual(describe({".tracking": "", "pyproject.toml": project}), ("some-pack", "1.2.3", DIGEST))

    def test_submodules_that_are_checked_out_are_reported(self):
        files = {**make_config("https://example.com/me/a"), ".git/HEAD": COMMIT}
        files[".gitmodules"] = '[submodule "b"]\r\n\tpath = lib/b\r\n[submodule "empty"]\r\n\tpath = empty\r\n'
        files["lib/b/.git"] = "gitdir: ../../.git/modules/b\n"
        files[".git/modules/b/config"] = '[remote "origin"]\n\turl = https://me:secret@example.com/me/b.git\n'
        files[".git/modules/b/HEAD"] = "b" * 40
        files["lib/b/.gitmodules"] = '[submodule "c"]\n\tpath = c\n'
        files["lib/b/c/.git/config"] = '[remote "origin"]\n\turl = /home/me/c\n'
        outer = {"path": "lib/b", "source": "https://example.com/me/b", "revision": "b" * 40}
        self.assertEqual(describe_pack(files)["submodules"], [outer, {"path": "lib/b/c", "source": "", "revision": ""}])

    def test_other_origins_are_unknown(self):
        for files in ({}, {".tracking": ""}, {".git": "gitdir: .."}, make_config("/home/me/a"), make_config("-a")):
            self.assertEqual(describe(files), ("", "", ""))

    def test_a_pack_without_nodes_is_reported_only_if_it_has_replaced_a_function(self):
        replaced = {"comfy.sample.sample": "digest patcher", "PyTorch's setting deterministic": "True theme"}
        with (
            mock.patch.object(catalog, "list_packs", return_value=["/packs/patcher.py", "/packs/theme"]),
            mock.patch.object(origins.replaced_code.ReplacedCode, "describe", return_value=replaced),
        ):
            self.assertEqual([pack["name"] for pack in origins.describe_comfyui()["packs"]], ["patcher"])


class ConsentToPacks(unittest.TestCase):
    def test_it_does_not_cover_the_classes_that_run_text(self):
        with mock.patch.dict(catalog.nodes.NODE_CLASS_MAPPINGS, StringFormat=type("Node", (), {"RETURN_TYPES": ()})):
            self.assertIn("StringFormat", catalog.list_guest_classes(True, True))
            catalog.remove_code_classes()
            self.assertNotIn("StringFormat", catalog.list_guest_classes(True, True))
