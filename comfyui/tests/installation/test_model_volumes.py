# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The model volumes of the Helm chart's workers, which prestartup_script.py adds to ComfyUI."""

import pathlib
import runpy
import sys
import tempfile
import types
import unittest
from unittest import mock

SCRIPT = pathlib.Path(__file__).parents[2] / "prestartup_script.py"


class ModelVolumes(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.root = pathlib.Path(folder.name)
        folders = {
            "diffusion_models": ["image/unet", "image/diffusion_models", "output/diffusion_models"],
            "future_kind": ["image/future_kind", "a/future_kind"],
            "custom_nodes": ["custom_nodes"],
        }
        self.folders = {
            kind: ([str(self.root / path) for path in paths], {".safetensors"}) for kind, paths in folders.items()
        }
        self.module = types.SimpleNamespace(
            folder_names_and_paths=self.folders,
            models_dir=str(self.root / "image"),
            get_output_directory=lambda: str(self.root / "output"),
        )

    def start(self, *files, volumes=("a", "b")):
        """Creates files that contain their own paths, and runs the script."""
        for name in volumes:
            (self.root / name).mkdir(exist_ok=True)
        for name in files:
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(name)
        if volumes:
            self.folders["distorch_model_volumes"] = [str(self.root / name) for name in volumes], set()
        with (
            mock.patch.dict(sys.modules, folder_paths=self.module),
            mock.patch.object(tempfile, "tempdir", str(self.root)),
        ):
            runpy.run_path(str(SCRIPT))
        return pathlib.Path(self.module.models_dir)

    def list_paths(self, kind):
        return [pathlib.Path(path).relative_to(self.root).as_posix() for path in self.folders[kind][0]]

    def test_without_volumes_nothing_changes(self):
        before = repr(self.module)
        self.start(volumes=())
        self.assertEqual(repr(self.module), before)
        self.assertEqual(list(self.root.iterdir()), [])

    def test_every_known_folder_is_searched_in_the_volumes(self):
        self.start("a/unet/x", "a/custom_nodes/pack.py", "a/.cache/x", "a/lost+found/x", "a/notes.txt")
        self.assertEqual(set(self.folders), {"diffusion_models", "future_kind", "custom_nodes"})
        self.assertEqual(self.list_paths("future_kind"), ["image/future_kind", "a/future_kind", "b/future_kind"])
        self.assertEqual(self.list_paths("custom_nodes"), ["custom_nodes"])
        added = ["a/diffusion_models", "a/unet", "b/diffusion_models", "b/unet", "output/diffusion_models"]
        self.assertEqual(self.list_paths("diffusion_models")[2:], added)

    def test_the_folder_of_a_pack_is_registered(self):
        merged = self.start("b/ipadapter/x")
        self.assertEqual(self.list_paths("ipadapter"), [f"{merged.name}/ipadapter", "a/ipadapter", "b/ipadapter"])

    def test_models_dir_has_the_first_file_of_each_name(self):
        merged = self.start(
            "image/sams/x",
            "a/sams/x",
            "a/ultralytics/bbox/y",
            "b/ultralytics/bbox/y",
            "b/ultralytics/segm/z",
            "b/sams/x/below",
        )
        found = {path.read_text() for path in merged.rglob("*") if path.is_file()}
        self.assertEqual(found, {"image/sams/x", "a/ultralytics/bbox/y", "b/ultralytics/segm/z"})
        (merged / "ultralytics/segm/download").touch()
        self.assertFalse((self.root / "b/ultralytics/segm/download").exists())

    def test_linked_folders_are_followed_once(self):
        (self.root / "a/sams").mkdir(parents=True)
        (self.root / "a/sams/loop").symlink_to(self.root / "a")
        (self.root / "a/linked").symlink_to(self.root / "elsewhere")
        merged = self.start("elsewhere/x")
        self.assertEqual(
            sorted(path.relative_to(merged).as_posix() for path in merged.rglob("*")), ["linked", "linked/x", "sams"]
        )
