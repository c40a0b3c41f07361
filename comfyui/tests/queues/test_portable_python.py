# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A child in an imitation of ComfyUI's Windows build, whose standard library is in an archive."""

import pathlib
import subprocess
import tempfile
import unittest

import script
from rig import SECOND_GPU, Rig
from rig.comfyui import PYTHON
from rig.workflows import STEPS, find_seed, make_prompt, make_sampler

# As in the embedded Python, the archive has only compiled files, and their code has paths relative to the archive.
ZIP_LIBRARY = """
import pathlib, py_compile, sys, sysconfig, zipfile
library, path = pathlib.Path(sysconfig.get_path("stdlib")), sys.argv[1]
with zipfile.ZipFile(path, "w") as archive:
    for package in sys.stdlib_module_names - {"idlelib", "lib2to3", "pydoc_data", "tkinter", "turtledemo"}:
        for file in [*library.glob(f"{package}.py"), *library.glob(f"{package}/**/*.py")]:
            name = file.relative_to(library).as_posix()
            archive.write(py_compile.compile(str(file), f"{path}.pyc", name, doraise=True), f"{name}c")
"""

PACK = """
import ctypes, mmap, os, pathlib

import folder_paths, nodes

assert pathlib.Path.read_text.__code__.co_filename.startswith("pathlib"), "the standard library is not the archive's"
libc = ctypes.CDLL(None)


def make_sampler(name, act):
    def run(self, **inputs):
        act(pathlib.Path(folder_paths.get_output_directory(), name + ".txt"))
        return nodes.KSampler.run(self, **inputs)

    return type(name, (nodes.KSampler,), {"run": run})


ACTIONS = {
    "PathReader": lambda path: path.read_text(),
    "SizeReader": lambda path: path.stat().st_size,
    "MapReader": lambda path: mmap.mmap(os.open(path, os.O_RDONLY), 0, access=mmap.ACCESS_READ)[0],
    "NativeReader": lambda path: libc.close(libc.open(os.fsencode(path), os.O_RDONLY)),
    "NativeWriter": lambda path: libc.close(libc.creat(os.fsencode(path), 0o600)),
}
NODE_CLASS_MAPPINGS = {name: make_sampler(name, act) for name, act in ACTIONS.items()}
"""


class PortablePython(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        folder = pathlib.Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        subprocess.run([PYTHON, "-c", ZIP_LIBRARY, folder / "python.zip"], check=True)
        (folder / "file_users.py").write_text(PACK)
        variables = {"PYTHONPATH": str(folder / "python.zip")}
        cls.rig = Rig([folder / "file_users.py"], has_two_gpus=True, variables=variables)
        cls.addClassCleanup(cls.rig.close)
        cls.comfyui = cls.rig.comfyui
        cls.rig.wait_for_status("the GPU is ready", lambda status: status["readiness"]["state"] == "ready")

    def setUp(self):
        self.rig.warm_up(make_prompt())

    def restore(self):
        self.comfyui.request("/free", {"free_memory": True})
        self.comfyui.request("/distorch/retry", {})

    def test_an_output_is_void_after_a_change_of_a_file_that_its_node_has_seen(self):
        for name in ("PathReader", "SizeReader", "MapReader", "NativeReader"):
            with self.subTest(name):
                file = self.comfyui.output / f"{name}.txt"
                file.write_text("a")
                served = self.comfyui.run(make_prompt(sampler=make_sampler(name)), distorch_run_on=SECOND_GPU)
                self.assertEqual(served.local_steps, 0, self.comfyui.read_log())
                prompt = make_prompt(sampler=make_sampler(name))
                gate = self.comfyui.close_gate("child", find_seed(prompt), 0, script.WAIT)
                prompt_id = self.comfyui.submit(prompt, distorch_run_on=SECOND_GPU)
                self.comfyui.wait_at_gate(gate)
                file.write_text("abc")
                self.comfyui.open_gate(gate)
                self.assertEqual(self.comfyui.wait_for_result(prompt_id).local_steps, STEPS)
                note = self.rig.read_status()["note"]
                self.assertRegex(note, rf"{file.name}, which has changed on the disk and affects node \S+ \({name}\)")
            self.restore()

    def test_comfyui_runs_a_node_that_ignores_a_denied_native_write(self):
        self.addCleanup(self.restore)
        result = self.comfyui.run(make_prompt(sampler=make_sampler("NativeWriter")), distorch_run_on=SECOND_GPU)
        self.assertEqual(result.local_steps, STEPS, self.comfyui.read_log())
        self.assertTrue((self.comfyui.output / "NativeWriter.txt").exists())
        self.assertRegex(self.comfyui.read_log(), r"tried to write \S+NativeWriter.txt, which only ComfyUI may do")
