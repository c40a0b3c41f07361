# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Each way in which a pack looks at a file or writes one, in a real confined process."""

import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import textwrap
import unittest

import folder_paths
from PIL import ImageFont

# It runs each action as a function of a pack, and prints the paths that it has read and the denial.
CHILD = """
import concurrent.futures, ctypes, json, os, sys, types
globals().update(json.load(sys.stdin))
sys.path[:] = path
from comfyui.workers import confinement
confinement.confine(os.path.join(root, "scratch"))
import folder_paths
from comfyui.node_outputs.outputs import pack_files
from comfyui.workers.child import launch, node_watch

if not has_monitoring:
    del sys.monitoring
    launch.forward_thread_hooks()
early_pool = concurrent.futures.ThreadPoolExecutor(1)
early_pool.submit(int).result()  # A pack may start such a thread at its import.
libc = ctypes.CDLL(None)
kept = []

def make_builtin(name, function):
    \"""Returns a built-in function of one argument without a module, as OpenCV has them.\"""
    body = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p, ctypes.py_object)(lambda _, value: function(value))
    definition = (ctypes.c_void_p * 4)(ctypes.cast(name, ctypes.c_void_p), ctypes.cast(body, ctypes.c_void_p), 8, None)
    kept.extend([name, body, definition])
    create = ctypes.PYFUNCTYPE(ctypes.py_object, *[ctypes.c_void_p] * 3)(("PyCFunction_NewEx", ctypes.pythonapi))
    return create(definition, None, None)

library = types.ModuleType("library")
library.models = types.ModuleType("library.models")
library.models.Whisper = type("Whisper", (), {"__init__": make_builtin(b"__init__", lambda path: None)})
names = {
    "libc": libc,
    "ctypes": ctypes,
    "wrapper": types.SimpleNamespace(create=libc.creat),
    "early_pool": early_pool,
    "library": library,
    "models": os.path.join(root, "models"),
    "folder": os.path.join(root, "files"),
    "work": confinement.work_folder(os.path.join(root, "scratch")),
    "imread": make_builtin(b"imread", lambda path: None),
    "imwrite": make_builtin(b"imwrite", lambda path: False),
    "Translator": make_builtin(b"Translator", lambda folder: None),
    "resize": make_builtin(b"resize", lambda array: array),
}
folder_paths.folder_names_and_paths["notes"] = [names["folder"]], set()
names["settings"] = {"path": os.path.join(names["folder"], "old.png")}
names["config"] = types.SimpleNamespace(**names["settings"])
pack = os.path.join(root, "pack")
exec("import concurrent.futures, folder_paths, glob, mmap, os, pathlib, sqlite3; from PIL import ImageFont", names)
watch = node_watch.NodeWatch([pack], [os.path.join(root, "scratch")])
results = []
for source in sources:
    exec(compile(source, os.path.join(pack, "nodes.py"), "exec"), names)
    for _ in range(2):  # The second node finds the call sites that the first one has disabled.
        with watch.watching([]) as activity, watch.watching_pack_code():
            try:
                names["run"]()
            except (confinement.Denied, node_watch.MustStay):
                pass
    results.append([[*activity.read, *activity.named], activity.denied])
folder_paths.models_dir = names["models"]
watch._is_supplied = lambda path: False  # From here on it is a guest.
for source in guests_sources:
    watch.used_files = pack_files.UsedFiles([pack], allows_models=True)
    watch.used_files.list_readable()
    exec(compile(source, os.path.join(pack, "nodes.py"), "exec"), names)
    with watch.watching([]) as activity, watch.watching_pack_code():
        names["run"]()
    results.append([sorted(watch.used_files.read_fingerprints()), activity.denied])
print(json.dumps(results))
"""

READS = (
    "imread(os.path.join(folder, 'old.png'))",
    "path = f'{folder}/old.png'; imread(path)",
    "for each in [resize, imread]: each(os.path.join(folder, 'old.png') if each is imread else 1)",
    "imread(settings['path'])",
    "imread(config.path)",
    "path = folder + '/old.png'; library.models.Whisper(path)",
    "os.path.exists(folder + '/old.png')",
    "os.path.getsize(folder + '/old.png')",
    "os.stat(os.path.join(folder, 'old.png'))",
    "os.access(os.path.join(folder, 'old.png'), os.R_OK)",
    "pathlib.Path(folder, 'old.png').is_file()",
    "pathlib.Path(folder, 'old.png').stat()",
    "glob.glob(folder + '/old.png')",
    "[entry.stat() for entry in os.scandir(folder)]",
    "sqlite3.connect(f'file:{folder}/old.png?mode=ro', uri=True).close()",
    "with open(folder + '/old.png', 'rb') as file: mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)",
    "ImageFont.truetype(size=9, font=folder + '/old.png')",
    "with concurrent.futures.ThreadPoolExecutor() as pool: pool.submit(lambda: open(folder + '/old.png').close())",
    "with concurrent.futures.ThreadPoolExecutor() as pool: pool.submit(lambda: imread(settings['path']))",
    "early_pool.submit(lambda: imread(settings['path'])).result()",
)
SEARCHES = ("os.path.isfile(folder + '/new.png')", "folder_paths.get_full_path('notes', 'new.png')")
WRITES = (
    "imwrite(os.path.join(folder, 'new.png'))",
    "path = folder + '/old.png'; imwrite(path)",
    "with concurrent.futures.ThreadPoolExecutor() as pool: pool.submit(lambda: imwrite(settings['path']))",
)
# These write where the system allows it, so the file shows whether they have run.
FOREIGN_CALLS = (
    "libc.creat(os.fsencode(work + '/first'), 0o600)",
    "ctypes.CDLL(None).creat(os.fsencode(work + '/second'), 0o600)",
    "wrapper.create(os.fsencode(work + '/third'), 0o600)",
)
HARMLESS = (
    "path = folder + '/new.png'; [resize([1, 2]) for _ in range(200)]; resize([1, 2])",
    "imwrite(os.path.join(work, 'new.png'))",
    "imread(os.path.join(folder, 'new.png'))",
    "os.path.realpath(folder)",
)
# Only sys.monitoring reports an argument that no variable holds, and a call through ctypes.
MONITORED_READS = (
    "imread(f'{folder}/old.png')",
    "libc.open(os.fsencode(folder + '/old.png'), 0)",
    "libc.openat(-100, os.fsencode(settings['path']), 0)",
    "with concurrent.futures.ThreadPoolExecutor() as pool: pool.submit(lambda: imread(folder + '/old.png'))",
)
MONITORED_WRITES = (
    "imwrite(f'{folder}/old.png')",
    "libc.creat(os.fsencode(folder + '/new.png'), 0o600)",
    "with concurrent.futures.ThreadPoolExecutor() as pool: pool.submit(lambda: imwrite(folder + '/old.png'))",
)
HIDDEN_WRITE = "libc.openat(-100, os.fsencode(folder + '/old.png'), os.O_WRONLY)"  # Only errno reveals it.
OPUS = ["Models/opus", "Models/opus/config.json", "Models/opus/model.bin", "Models/opus/vocabulary.txt"]
FOLDER_USES = {  # Each has the names whose fingerprints a guest then reports.
    "path = models + '/opus'; Translator(path)": OPUS,
    "path = models + '/opus'; library.models.Whisper(path)": OPUS,
    "os.path.isdir(models + '/opus')": OPUS,
    "os.path.realpath(models + '/plain')": [],
    "path = models + '/plain'; resize([1, 2])": [],
}
MONITORED_FOLDER_USES = {"Translator(models + '/plain')": ["Models/plain/model.bin"]}
NAMED_WRITE = "libc.open(os.fsencode(folder + '/old.png'), os.O_WRONLY)"


class WithProfiler(unittest.TestCase):
    """It is the only way on Python 3.10 and 3.11."""

    HAS_MONITORING = False
    READS = READS
    WRITES = WRITES
    FOLDER_USES = FOLDER_USES

    @classmethod
    def setUpClass(cls):
        root = pathlib.Path(cls.enterClassContext(tempfile.TemporaryDirectory())).resolve()
        cls.folder = root / "files"
        cls.folder.mkdir()
        (cls.folder / "old.png").write_bytes(ImageFont.load_default(9).font_bytes)
        shutil.copy(folder_paths.__file__, root)  # The double counts as distorch's own code in its usual place.
        for name in ("opus/config.json", "opus/model.bin", "opus/vocabulary.txt", "plain/model.bin"):
            (root / "models" / name).parent.mkdir(parents=True, exist_ok=True)
            (root / "models" / name).write_bytes(b"1")
        actions = [*cls.READS, *SEARCHES, *cls.WRITES, *HARMLESS, HIDDEN_WRITE, NAMED_WRITE, *cls.FOLDER_USES]
        actions += FOREIGN_CALLS
        setup = {
            "root": str(root),
            "path": [str(root), *sys.path],
            "has_monitoring": cls.HAS_MONITORING,
            "sources": [f"def run():\n{textwrap.indent(action, ' ')}" for action in actions],
            "guests_sources": [f"def run():\n {action}" for action in cls.FOLDER_USES],
        }
        command = [sys.executable, "-B", "-c", CHILD]
        child = subprocess.run(command, input=json.dumps(setup), capture_output=True, text=True, check=False)
        assert child.returncode == 0, child.stderr
        results = json.loads(child.stdout)
        cls.results = dict(zip(actions, results[: len(actions)], strict=True))
        cls.guests_results = dict(zip(cls.FOLDER_USES, results[len(actions) :], strict=True))

    def test_each_look_at_a_file_is_a_read(self):
        for actions, name in ((self.READS, "old.png"), (SEARCHES, "new.png")):
            for action in actions:
                with self.subTest(action):
                    paths, denied = self.results[action]
                    self.assertIn(str(self.folder / name), paths)
                    self.assertEqual(denied, "")

    def test_a_guest_reports_the_files_of_a_folder_that_native_code_may_read(self):
        for action, names in self.FOLDER_USES.items():
            with self.subTest(action):
                self.assertEqual(self.guests_results[action][0], names)

    def test_a_child_stamps_the_files_of_a_folder_that_native_code_may_read(self):
        for action, names in self.FOLDER_USES.items():
            with self.subTest(action):
                files = sorted(filter(os.path.isfile, self.results[action][0]))
                expected = (self.folder.parent / name.lower() for name in names)
                self.assertEqual(files, [str(path) for path in expected if path.is_file()])

    def test_a_native_write_is_denied_and_named(self):
        for action in self.WRITES:
            with self.subTest(action):
                self.assertRegex(self.results[action][1], rf"^tried to write {self.folder}/(old|new)\.png$")

    def test_a_call_through_ctypes_is_prevented_only_if_python_does_not_report_it(self):
        denial = "" if self.HAS_MONITORING else "uses ctypes or cffi in a Python older than 3.12"
        self.assertEqual([self.results[action][1] for action in FOREIGN_CALLS], [denial] * 3)
        written = {path.name for path in (self.folder.parent / "scratch/work").iterdir() if path.is_file()}
        self.assertEqual(written, {"first", "second", "third"} if self.HAS_MONITORING else set())

    def test_arrays_own_files_and_folders_keep_no_node_in_comfyui(self):
        for action in HARMLESS:
            with self.subTest(action):
                paths, denied = self.results[action]
                self.assertEqual(denied, "")
                self.assertEqual([path for path in paths if os.path.isdir(path) and not path.endswith("/.")], [])


class WithMonitoring(WithProfiler):
    HAS_MONITORING = True
    READS = READS + MONITORED_READS
    WRITES = WRITES + MONITORED_WRITES
    FOLDER_USES = FOLDER_USES | MONITORED_FOLDER_USES

    def test_a_denial_by_the_system_is_noticed_without_its_path(self):
        self.assertEqual(self.results[HIDDEN_WRITE][1], "tried to access a file through the native function openat")

    def test_a_denial_by_the_system_names_the_first_argument(self):
        expected = f"tried to access {self.folder / 'old.png'} through the native function open"
        self.assertEqual(self.results[NAMED_WRITE][1], expected)
