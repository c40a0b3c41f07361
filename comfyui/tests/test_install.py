# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The ways into ComfyUI: a clone of the whole repository, and the registry's package."""

import glob
import importlib.util
import os
import pathlib
import re
import shutil
import sys
import tempfile
import unittest
import unittest.mock

import comfyui

PACK = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
ROOT = os.path.dirname(PACK)


def load(folder: str):
    """The module of a folder in custom_nodes, as ComfyUI imports it."""
    name = folder.replace(".", "_x_")
    spec = importlib.util.spec_from_file_location(name, os.path.join(folder, "__init__.py"))
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    spec.loader.exec_module(module)
    return module


class Clone(unittest.TestCase):
    def setUp(self):
        nodes = tempfile.TemporaryDirectory()
        self.addCleanup(nodes.cleanup)
        self.folder = os.path.join(nodes.name, "distorch")
        shutil.copytree(PACK, os.path.join(self.folder, "comfyui"), ignore=shutil.ignore_patterns("tests", "__pycache__"))
        shutil.copy(os.path.join(ROOT, "__init__.py"), self.folder)

    def check(self):
        module = load(self.folder)
        self.assertEqual(set(module.NODE_CLASS_MAPPINGS), set(comfyui.NODE_CLASS_MAPPINGS))
        self.assertEqual(module.NODE_DISPLAY_NAME_MAPPINGS, comfyui.NODE_DISPLAY_NAME_MAPPINGS)
        self.assertTrue(os.path.exists(os.path.join(self.folder, module.WEB_DIRECTORY, "distorch.js")))
        return len(glob.glob(os.path.join(os.path.dirname(self.folder), "*/example_workflows/*.json")))

    def test_loads_with_templates(self):
        examples = len(glob.glob(os.path.join(PACK, "example_workflows", "*.json")))
        self.assertEqual(self.check(), examples)
        self.assertEqual(self.check(), examples, "at the second start")

    def test_unpacked_over_an_older_pack(self):
        """Older packs had the modules of the layers in their root, and unpacking deletes no file."""
        pack = pathlib.Path(self.folder, "comfyui")
        for name in {file.name for file in pack.glob("*/*.py")} - set(os.listdir(pack)):
            (pack / name).write_text("raise AssertionError('a stale module was imported')", encoding="utf-8")
        self.assertGreater(self.check(), 0)

    def test_link_of_a_moved_folder(self):
        os.symlink(os.path.join(self.folder, "gone"), os.path.join(self.folder, "example_workflows"))
        self.assertGreater(self.check(), 0)

    def test_no_link_possible(self):
        with open(os.path.join(self.folder, "example_workflows"), "w", encoding="utf-8"):
            pass
        with unittest.mock.patch("os.symlink", side_effect=PermissionError):
            self.assertEqual(self.check(), 0)


class Package(unittest.TestCase):
    def test_no_eval_or_exec(self):
        """The Comfy Registry prohibits both. Ruff's rule does not cover the files that are exempt from lint."""
        pack = pathlib.Path(PACK)
        shipped = [file for file in pack.rglob("*.py") if pack / "tests" not in file.parents]
        self.assertIn(pack / "comfy_internals" / "host" / "literals.py", shipped)
        call = re.compile(r"(?<![.\w])(builtins\.)?(eval|exec)\(")
        self.assertEqual([file for file in shipped if call.search(file.read_text(encoding="utf-8"))], [])

    def test_version(self):
        with open(os.path.join(ROOT, "VERSION"), encoding="utf-8") as f:
            version = f.read().strip()
        with open(os.path.join(PACK, "pyproject.toml"), encoding="utf-8") as f:
            self.assertEqual(re.search(r'^version = "(.*?)"', f.read(), re.MULTILINE)[1], version)
