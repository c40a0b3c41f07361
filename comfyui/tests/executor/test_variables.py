# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The variables of a node, with one copy of a pack for the child and another for ComfyUI."""

import collections
import concurrent.futures
import dataclasses
import functools
import importlib.util
import itertools
import math
import os
import pathlib
import sys
import tempfile
import textwrap
import threading
import types
import unittest
from unittest import mock

import comfy.cli_args
import comfy.model_management
import nodes
import numpy
import torch

from comfyui.comfy_internals.host import file_stamps
from comfyui.executor import partner_link
from comfyui.executor.patched_rows import Patch, PatchedRows
from comfyui.node_outputs.variables import accesses, labels, model_ages, model_caches, tracing, usage
from comfyui.node_outputs.variables.watch import VariableWatch
from comfyui.workers.child import launch
from comfyui.workers.protocol import payload

HEADER = "import collections, functools, itertools, logging, random, threading, torch\n"
CACHES = {
    "my_code.M": "M = {}\ndef run(self, text):\n if text not in M: M[text] = torch.nn.Identity()",
    "self.model": "def run(self, text):\n if not hasattr(self, 'model'): self.model = torch.nn.Identity()",
}
LIBRARY = """
import os
MODE = "fast"
OPTIONS = {"gain": 1}
CACHE_PATH = os.path.join("home", "cache")
PLUGINS = {}
THREADS = int(os.cpu_count())
_backend = None
_is_ready = False
_calls = 0
def set_backend(name):
    global _backend
    _backend = name.lower()
class Filter:
    radius = 1
    def __call__(self): return self.radius
def blur(): pass
def erode(): pass
def sharpen():
    global _is_ready, _calls
    _is_ready = True
    blur()
    _calls += 1
    PLUGINS[_calls] = "png"
    return MODE, OPTIONS["gain"], CACHE_PATH, _backend, _is_ready, Filter()(), THREADS, os.getenv("STYLE")
"""


def stamp(*paths):
    return {str(path): file_stamps.stamp(str(path)) for path in paths}


class Variables(unittest.TestCase):
    """Each test also runs with the sys.settrace of Python 3.10, in the subclass below."""

    def load(self, source, is_guest=False):
        """source defines a function run of self and text, or a class Node with that method."""
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()), "My-Pack")
        self.folder.mkdir()
        ending = "" if "class Node" in source else "\nclass Node:\n    run = run\n"
        (self.folder / "code.py").write_text(HEADER + textwrap.dedent(source) + ending, encoding="utf-8")
        self.child, self.own = self.import_pack(), self.import_pack()
        self.childs_node, self.own_node = self.child.Node(), self.own.Node()
        self.is_guest = is_guest
        self.watch = VariableWatch([str(self.folder)], is_guest, file_stamps.find_changed)
        self.variables = usage.OwnVariables()
        self.enterContext(mock.patch.object(labels, "list_installed_packs", lambda: [str(self.folder)]))
        self.enterContext(mock.patch.dict(nodes.NODE_CLASS_MAPPINGS, Node=self.own.Node))

    def load_with_library(self, body, is_guest=False):
        """Gives each copy of the pack its own copy of LIBRARY. body is that of the node's function."""
        source = f"""
            def other(*_): pass
            def configure(self): imaging.THREADS = self.CACHE_PATH = other._calls = 0
            def run(self, text): {body}
        """
        self.load(source, is_guest)
        file = self.folder.parent / "site-packages/imaging.py"
        file.parent.mkdir()
        file.write_text(LIBRARY, encoding="utf-8")
        for pack in (self.child, self.own):
            spec = importlib.util.spec_from_file_location("imaging", file)
            pack.imaging = importlib.util.module_from_spec(spec)
            spec.loader.exec_module(pack.imaging)
        sys.modules["imaging"] = self.own.imaging
        self.addCleanup(sys.modules.pop, "imaging", None)

    def import_pack(self):
        """It stays out of sys.modules, as the modules of some packs do."""
        spec = importlib.util.spec_from_file_location("my_code", self.folder / "code.py")
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
        module.Node.FUNCTION = "run"
        return module

    def serve(self, text="a", files=None):
        """Runs the node in the child. Returns "" if ComfyUI adopts it, and otherwise the cause."""
        with self.watch.watching(self.childs_node, [text], files=files) as observation:
            self.childs_node.run(text)
        used = payload.decode(payload.encode(observation.usage, "usage"))
        if observation.obstacle:
            return observation.obstacle
        if label := used["changed"] or self.variables.find_unassignable(used, self.own_node, self.is_guest):
            return f"changed {labels.show(label)}"
        supplied = (lambda: map(str, self.folder.iterdir())) if self.is_guest else None
        if label := self.variables.find_old_model(used, self.own_node, supplied):
            return f"old {labels.show(label)}"
        if label := self.variables.find_difference(used, self.own_node, self.is_guest):
            return f"other {labels.show(label)}"
        self.variables.assign(used, self.own_node, "attic")
        return ""

    def test_a_wrapper_that_only_stores_the_arguments_of_a_layer_changes_no_variable(self):
        source = """
            class Unit: options = None
            def wrap(func):
                def {name}(self, options):
                    Unit.options = options
                    return func(self, options)
                return {name}
            block = wrap(lambda self, options: options)
            def run(self, text): block(self, [text, object])
        """
        for name, cause in (("forward", ""), ("decode", "changed my_code.Unit.options")):
            self.load(source.format(name=name))
            self.assertEqual(self.serve(), cause)

    def test_each_kind_of_change_is_found_and_a_second_one_keeps_the_node_in_comfyui(self):
        for name, source in (
            ("my_code.H", "H = []\ndef run(self, text): H.append(text)"),
            ("my_code.n", "n = 0\ndef run(self, text):\n global n\n n += 1"),
            ("self.n", "def run(self, text): self.n = getattr(self, 'n', 0) + 1"),
            ("my_code.Node.n", "class Node:\n n = 0\n def run(self, text): type(self).n += 1"),
            ("my_code.Node.run", "def run(self, text, seen=[]): seen.append(text)"),
            ("my_code.add", "def make(h): return lambda x: h.append(x)\nadd = make([])\ndef run(s, text): add(text)"),
            ("my_code.R", "R = random.Random(1)\ndef run(self, text): R.random()"),
            ("my_code.G", "G = torch.Generator()\ndef run(self, text): torch.rand(1, generator=G)"),
            ("my_code.C", "C = itertools.count()\ndef run(self, text): next(C)"),
            ("my_code.T", "T = torch.zeros(9999)\ndef run(self, text): T[5] += 1"),
            ("my_code.S.n", "class A:\n def __init__(s): s.n = 0\nS = A()\ndef run(self, text): S.n += 1"),
            (
                "my_code.H",
                "H = []\ndef add(): H.append(1)\ndef run(*_):\n (t := threading.Thread(target=add)).start(); t.join()",
            ),
            (
                "self.history",
                """
                def run(self, text):
                    if not hasattr(self, "model"):
                        self.model = torch.nn.Identity()
                        self.history = []
                    self.history.append(text)
                """,
            ),
        ):
            with self.subTest(source):
                self.load(source)
                self.assertEqual([self.serve(), self.serve()], [f"changed {name}", f"changes the variable {name}"])

    def test_each_kind_of_variable_must_be_equal(self):
        source = """
            GAIN = 1.0
            WORDS = {"face": ["young"]}
            UNUSED = 1
            class Base:
                scale = 1
                def read(self): return self.scale
            class First(Base): pass
            class Second(Base): pass
            def run(self, text):
                if text == "never":
                    return UNUSED
                return GAIN, WORDS, getattr(self, "saved", None), First().read(), Second().read()
        """
        for cause, change in (
            ("", lambda: setattr(self.own, "UNUSED", 2)),
            ("other my_code.GAIN", lambda: setattr(self.own, "GAIN", 2.0)),
            ("other my_code.WORDS", lambda: self.own.WORDS["face"].append("old")),
            ("other self.saved", lambda: setattr(self.own_node, "saved", "text")),
            ("other my_code.Second.scale", lambda: setattr(self.own.Second, "scale", 2)),
        ):
            with self.subTest(cause):
                self.load(source)
                self.assertEqual(self.serve(), "")
                change()
                self.assertEqual(self.serve(), cause)

    def test_models_with_their_names_devices_loggers_and_locks_are_no_state(self):
        self.load("""
            MODELS = {}
            DEVICE = "cuda:0"
            log = logging.getLogger("my pack")
            lock = threading.Lock()
            class Node:
                name = None
                record = None
                def run(self, text):
                    with lock:
                        log.debug(DEVICE)
                        MODELS[text] = torch.nn.Linear(2, 2)
                    if self.name != text:
                        self.model = torch.nn.Linear(2, 2)
                        self.name = text
                    if self.record is None or self.record[0] != text:
                        self.record = (text, {f"layer.{i}": torch.rand(2) for i in range(9)})
        """)
        self.own.DEVICE = "cuda:1"
        self.own_node.run("c")
        self.assertEqual([self.serve(text) for text in "aab"], [""] * 3)
        self.assertEqual(self.own_node.name, "c")

    def test_a_text_beside_a_model_is_state(self):
        self.load("""
            class Node:
                model = None
                last = ""
                def run(self, text):
                    if self.model is None:
                        self.model = torch.nn.Identity()
                    text, self.last = self.last + text, text
        """)
        self.assertEqual(self.serve(), "changed self.last")

    def test_a_cache_of_data_is_served_once_both_processes_have_the_entry(self):
        self.load("""
            TABLES = {}
            def run(self, text):
                if text not in TABLES:
                    TABLES[text] = torch.arange(len(text))
        """)
        for text in ("a", "bb"):
            self.assertEqual([self.serve(text), self.serve(text)], ["other my_code.TABLES"] * 2)
            self.own_node.run(text)
            self.own_node.run(f"only in ComfyUI {text}")
            self.assertEqual(self.serve(text), "")
        self.assertEqual(self.serve("only in ComfyUI a"), "")

    def test_the_results_that_lru_cache_keeps_count_as_a_cache(self):
        for decorator in ("functools.cache", "functools.lru_cache(4)"):
            with self.subTest(decorator):
                self.load(f"""
                    disk = logging.Logger("a file")
                    disk.words = "old"
                    @{decorator}
                    def read(name, *, suffix): return [name + disk.words]
                    def run(self, text): read(text, suffix=1)
                """)
                self.assertEqual(self.serve(), "changed my_code.read")
                self.own_node.run("b")
                self.own_node.run("a")
                self.assertEqual(self.serve(), "")
                self.own.read.cache_clear()  # The user has edited the file, and pressed Refresh.
                self.own.disk.words = "new"
                self.own_node.run("a")
                self.assertEqual(self.serve(), "other my_code.read")

    def test_a_change_of_a_result_that_lru_cache_keeps_is_found(self):
        self.load("""
            class Node:
                @staticmethod
                @functools.lru_cache(1)
                def find_history(): return []
                def run(self, text): self.find_history().append(text)
        """)
        name = "my_code.Node.find_history"
        causes = [self.serve() for _ in range(3)]
        self.assertEqual(causes, [f"changed {name}", f"changed {name}", f"changes the variable {name}"])

    def test_a_model_behind_lru_cache_is_no_state(self):
        self.load("@functools.lru_cache(1)\ndef load(name): return torch.nn.Identity()\ndef run(s, text): load(text)")
        self.own_node.run("c")
        self.assertEqual([self.serve(text) for text in "aab"], [""] * 3)

    def test_a_librarys_setting_or_function_that_a_pack_has_changed_must_be_equal(self):
        changes = {
            "blur": "imaging.blur = imaging.erode",
            "MODE": "imaging.MODE = 'exact'",
            "OPTIONS": "imaging.OPTIONS['gain'] = 2",
            "THREADS": "configure(other)",
            "_backend": "imaging.set_backend('CPU')",
            "Filter.radius": "imaging.Filter.radius = 2",
            "Filter.__call__": "imaging.Filter.__call__ = other",
            "sharpen": "imaging.sharpen = other",
        }
        for (name, change), is_guest in itertools.product(changes.items(), (False, True)):
            with self.subTest(change, is_guest=is_guest):
                self.load_with_library("imaging.sharpen()", is_guest)
                self.assertEqual(self.serve(), "")
                exec(change, vars(self.own))
                self.assertEqual(self.serve(), f"other imaging.{name}")
                exec(change, vars(self.child))
                self.assertEqual(self.serve(), "")

    def test_a_node_that_changes_a_library_runs_in_comfyui_until_that_has_the_change_too(self):
        for name, change in (
            ("CACHE_PATH", "imaging.CACHE_PATH = text"),
            ("OPTIONS", "imaging.OPTIONS['gain'] = 2"),
            ("_backend", "imaging.set_backend(text)"),
            ("sharpen", "imaging.sharpen = other"),
        ):
            with self.subTest(change):
                self.load_with_library(change)
                self.assertEqual([self.serve(), self.serve()], [f"changed imaging.{name}", f"other imaging.{name}"])
                self.own_node.run("a")
                self.assertEqual(self.serve(), "")

    def test_a_librarys_own_bookkeeping_is_no_state(self):
        self.load_with_library("imaging.sharpen()")
        self.own.imaging.CACHE_PATH = "another folder"
        self.assertEqual([self.serve() for _ in range(3)], [""] * 3)
        del sys.modules["imaging"]
        self.assertEqual(self.serve(), "")

    def test_an_environment_variable_that_a_library_reads_counts(self):
        self.load_with_library("imaging.sharpen()")
        self.watch = VariableWatch([str(self.folder)], False, file_stamps.find_changed, {})
        with self.watch.watching(self.childs_node, []) as observation:
            self.childs_node.run("")
        with mock.patch.dict(os.environ, STYLE="later"):
            label = self.variables.find_difference(observation.usage, self.own_node, False)
        self.assertEqual(label, "os:environ.STYLE")

    def test_a_worker_assigns_no_variable_of_a_library(self):
        self.load_with_library("pass")
        label = f"{labels.LIBRARY}imaging:MODE"
        used = {**usage.make_empty(), "assigned": {label: usage.pack_assignment(None)}}
        self.assertEqual(self.variables.find_unassignable(used, self.own_node, is_guest=False), label)

    def test_the_thread_of_an_earlier_node_is_traced(self):
        self.load("GAIN = 1\ndef read(): return GAIN\ndef run(self, text): text.submit(read).result()")
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            self.assertEqual(self.serve(pool), "")
            self.own.GAIN = 2
            self.assertEqual(self.serve(pool), "other my_code.GAIN")

    def test_comfyuis_flags_may_differ_in_a_worker_but_a_node_must_not_change_them(self):
        self.load("from comfy.cli_args import args\ndef run(self, text): args.listen = text or args.listen")
        self.enterContext(mock.patch.dict(vars(comfy.cli_args.args)))
        self.own.args = types.SimpleNamespace(**{**vars(comfy.cli_args.args), "port": 8188})
        self.assertEqual([self.serve(""), self.serve("another")], ["", "changed my_code.args"])

    def test_a_flag_that_has_changed_since_the_workers_start_differs(self):
        self.load("def run(self, text): pass")
        own = vars(comfy.cli_args.args)
        self.enterContext(mock.patch.dict(own, fp32_vae=False, fast=[]))
        self.watch = VariableWatch([str(self.folder)], False, file_stamps.find_changed, {}, dict(own))
        self.assertEqual(self.serve(), "")
        for name, value in (("fp32_vae", True), ("fast", {"cublas_ops"})):
            with mock.patch.dict(own, {name: value}):
                self.assertEqual(self.serve(), f"other comfy.cli_args.args.{name}")

    def test_a_packs_choice_among_a_librarys_functions_counts(self):
        self.load("activate = torch.sin\ndef run(self, text): return activate")
        self.assertEqual(self.serve(), "")
        self.own.activate = torch.cos
        self.assertEqual(self.serve(), "other my_code.activate")

    def test_equal_names_in_two_libraries_differ(self):
        self.load("activate = torch.sin\ndef run(self, text): return activate")
        self.own.activate = math.sin
        self.assertEqual(self.serve(), "other my_code.activate")

    def test_a_workers_own_wrapper_of_a_librarys_function_is_no_difference(self):
        self.load("import numpy\ndef run(self, text): numpy.random.seed")
        wrapper = functools.wraps(numpy.random.seed)(lambda: None)
        with mock.patch.object(numpy.random, "seed", wrapper), self.watch.watching(self.childs_node, []) as observation:
            self.childs_node.run("")
        self.assertIn(f"{labels.LIBRARY}numpy.random:seed", observation.usage["read"])
        self.assertEqual(self.variables.find_difference(observation.usage, self.own_node, False), "")

    def test_an_import_that_calls_a_library_often_causes_few_searches_of_the_stack(self):
        self.load_with_library("text()")
        importer = compile("for _ in range(1000): blur()", "<frozen importlib._bootstrap>", "exec")
        with mock.patch.object(accesses, "_belongs_to_node", wraps=accesses._belongs_to_node) as search:
            self.assertEqual(self.serve(lambda: exec(importer, {"blur": self.child.imaging.blur})), "")
        self.assertLess(search.call_count, 20)

    def test_the_fields_of_a_librarys_dataclass_count(self):
        self.load("OPTIONS = None\ndef run(self, text): return OPTIONS")
        options = dataclasses.make_dataclass("Options", ["gain"])
        self.child.OPTIONS, self.own.OPTIONS = options(1), options(1)
        self.assertEqual(self.serve(), "")
        self.own.OPTIONS.gain = 2
        self.assertEqual(self.serve(), "other my_code.OPTIONS")

    def test_the_entries_of_a_librarys_mapping_count(self):
        self.load("CACHE = None\ndef run(self, text): return CACHE")
        mapping = type("LRUCache", (collections.UserDict,), {"__module__": "cachetools"})
        self.child.CACHE, self.own.CACHE = mapping(a=1), mapping(a=1, model=torch.nn.Identity())
        self.own.CACHE.size = 2
        self.assertEqual(self.serve(), "")
        self.own.CACHE["a"] = 2
        self.assertEqual(self.serve(), "other my_code.CACHE")

    def test_a_kept_model_is_outdated_once_its_file_has_changed(self):
        for name, source in (
            ("my_code.M", "M = {}\ndef run(self, text):\n if text not in M: M[text] = torch.nn.Identity()"),
            ("my_code.get", "get = functools.cache(lambda _: torch.nn.Identity())\ndef run(self, text): get(text)"),
            ("self.model", "def run(self, text):\n if not hasattr(self, 'model'): self.model = torch.nn.Identity()"),
        ):
            with self.subTest(name):
                self.load(source)
                weights, words = self.folder / "weights", self.folder / "words"
                weights.write_bytes(b"old")
                self.assertEqual(self.serve(files=stamp(weights, words)), "")
                words.write_bytes(b"The node reads this file in each run.")
                self.assertEqual(self.serve(files=stamp(words)), "")
                weights.write_bytes(b"newer")
                self.assertEqual(self.serve(files=stamp(words)), f"other {name}")

    def test_a_kept_model_is_outdated_although_each_run_looks_for_its_file(self):
        self.load(CACHES["my_code.M"])
        weights = self.folder / "a.pt"
        weights.write_bytes(b"old")
        self.assertEqual([self.serve(files=stamp(weights)) for _ in range(2)], ["", ""])
        weights.write_bytes(b"newer")
        self.assertEqual(self.serve(files=stamp(weights)), "other my_code.M")

    def load_cache(self, source, is_guest=False):
        """Gives ComfyUI and its files one clock that always advances, because the times of real files are coarse."""
        self.clock = itertools.count(1)
        self.stamps = {}
        self.enterContext(mock.patch.object(model_ages, "time", mock.Mock(time_ns=self.clock.__next__)))
        self.enterContext(mock.patch.object(model_ages, "file_stamps", mock.Mock(stamp=self.stamps.get)))
        self.load(source, is_guest)

    def write_model(self, name, keeps_times=False):
        path = self.folder / name
        now = next(self.clock)
        path.write_bytes(bytes(now))
        self.stamps[str(path)] = (now, 0, 0, 0) if keeps_times else (now, now, now, 0)
        return path

    def run_own(self, text="a"):
        self.variables.note_run(self.own_node, [text])
        self.own_node.run(text)

    def restart_child(self):
        self.child = self.import_pack()
        self.childs_node = self.child.Node()
        self.watch = VariableWatch([str(self.folder)], self.is_guest, file_stamps.find_changed)

    def test_no_child_serves_while_comfyui_keeps_the_model_of_a_replaced_file(self):
        for name, file, is_guest, starts_late in itertools.product(CACHES, ("a.pt", "fixed.pt"), *[(False, True)] * 2):
            with self.subTest(name=name, file=file, is_guest=is_guest, starts_late=starts_late):
                self.load_cache(CACHES[name], is_guest)
                weights = self.write_model(file)
                self.run_own()
                if not starts_late:
                    self.assertEqual(self.serve(files=stamp(weights)), "")
                self.write_model(file)
                if not starts_late:
                    self.assertEqual(self.serve(), f"old {name}")
                self.restart_child()
                self.assertEqual([self.serve(files=stamp(weights)), self.serve()], [f"old {name}"] * 2)
                self.own_node = self.own.Node()
                vars(self.own).get("M", {}).clear()
                self.run_own()
                self.assertEqual(self.serve(), "")

    def test_a_file_that_each_run_reads_belongs_to_no_model(self):
        self.load_cache(CACHES["my_code.M"])
        words = self.write_model("words.txt")
        self.run_own()
        self.assertEqual(self.serve(files=stamp(words)), "")
        self.write_model("words.txt")
        self.assertEqual(self.serve(files=stamp(words)), "")

    def test_a_replacement_with_the_old_times_counts_too(self):
        self.load_cache(CACHES["my_code.M"])
        weights = self.write_model("a.pt")
        self.run_own()
        self.assertEqual(self.serve(files=stamp(weights)), "")
        self.write_model("a.pt", keeps_times=True)
        self.assertEqual([self.serve(), self.serve()], ["old my_code.M"] * 2)

    def test_a_new_file_and_one_that_comfyui_has_not_loaded_keep_no_node_in_comfyui(self):
        self.load_cache(CACHES["my_code.M"])
        for text in "ab":
            self.write_model(f"{text}.pt")
            weights = self.write_model(f"{text}.pt")
            self.assertEqual(self.serve(text, stamp(weights)), "")
            self.run_own(text)
            self.assertEqual(self.serve(text), "")
        self.assertEqual(self.serve("a"), "")

    def test_an_environment_variable_differs_only_if_comfyui_has_changed_it_since_the_childs_start(self):
        for use in ("os.environ['STYLE']", "os.environ.get('STYLE')", "os.getenv('STYLE')", "'STYLE' in os.environ"):
            with self.subTest(use):
                self.load(f"import os\ndef run(self, text):\n os.getenv('UNSET')\n return {use}")
                watch = VariableWatch([str(self.folder)], False, file_stamps.find_changed, {"STYLE": "at the start"})
                with mock.patch.dict(os.environ, STYLE="the child's"):
                    with watch.watching(self.childs_node, []) as observation:
                        self.childs_node.run("")
                causes = []
                for value in ("at the start", "the child's", "later"):
                    with mock.patch.dict(os.environ, STYLE=value, UNUSED=value):
                        causes.append(self.variables.find_difference(observation.usage, self.own_node, False))
                self.assertEqual(causes, ["", "", "os:environ.STYLE"])
                self.assertTrue(usage.needs_restart(causes[-1]))

    def test_a_packs_object_in_a_module_of_comfyui_is_a_variable(self):
        sampling = {"__name__": "comfy.k_diffusion.sampling", "__file__": "sampling.py"}
        exec("def sample(): return torch.randn_like()", sampling)
        self.load("""
            class Hijack:
                def __init__(self): self.generator = random.Random(1)
                def randn_like(self): return self.generator.random()
            def run(self, text): text()
        """)
        sampling["torch"] = self.child.Hijack()
        self.assertEqual(self.serve(sampling["sample"]), "changed comfy.k_diffusion.sampling.torch")

    def test_comfyui_needs_the_ram_for_the_cache_that_the_childs_model_has_used(self):
        model = {"__name__": "comfy.ldm.model", "__file__": "model.py"}
        exec("def select_prefix_cache(self, key, cache_bytes, device, options): pass", model)
        self.load("def run(self, text): text()")

        def serve(free_bytes, **options):
            def has_ram(size, evict_active):
                return size <= free_bytes

            with mock.patch.object(comfy.model_management, "ensure_pin_budget", has_ram, create=True):
                return self.serve(lambda: [model["select_prefix_cache"](0, 0, size, 0, options) for size in (10, 50)])

        lacking = f"other {labels.show(model_caches.LABEL)}"
        self.assertEqual([serve(100), serve(99), serve(0, device="off")], ["", lacking, ""])
        self.assertFalse(usage.needs_restart(model_caches.LABEL))

    def test_settings_that_are_loaded_at_their_first_use_must_equal_comfyuis(self):
        source = """
            config = None
            def read_config():
                global config
                if config is None:
                    config = {"words": ["red"]}
                return config
            def run(self, text): read_config()["words"].extend(text)
        """
        for has_loaded, text, cause in (
            (True, "", ""),
            (False, "", ""),
            (True, "a", "changed my_code.config"),
        ):
            with self.subTest(cause):
                self.load(source)
                if has_loaded:
                    self.own_node.run(text)
                self.assertEqual(self.serve(text), cause)
                self.assertEqual(self.own.config, {"words": ["red", *text]})
        self.load(source)
        self.own.config = {"words": ["blue"]}
        self.assertEqual(self.serve(""), "other my_code.config")

    def test_an_entry_that_tells_of_an_earlier_run_is_a_change(self):
        for body in ("if text not in D: D[text] = True", "if text in D: print(D[text])\n D[text] = torch.ones(1)"):
            with self.subTest(body):
                self.load(f"D = {{}}\ndef run(self, text):\n {body}")
                self.own_node.run("a")
                self.assertEqual(self.serve("a"), "changed my_code.D")

    def test_an_overwritten_attribute_of_a_packs_object_is_assigned_and_the_others_count(self):
        source = """
            class State:
                def __init__(self): self.words = ["a"]
            state = State()
            def run(self, text):
                state.tiles = len(text)
                return vars(state)
        """
        for is_guest in (False, True):
            self.load(source, is_guest)
            self.own.state.tiles = 7
            self.assertEqual((self.serve("abc"), self.own.state.tiles), ("", 3))
            self.own.state.words.append("b")
            self.assertEqual(self.serve("ab"), "other my_code.state.words")

    def test_a_dictionary_that_is_read_as_a_whole_is_no_cache(self):
        for use in ("len(SEEN)", "max(SEEN, text[0], key=len)", "[*SEEN.values()]"):
            with self.subTest(use):
                self.load(f"SEEN = {{}}\ndef run(self, text):\n if text: SEEN[text] = 1\n return {use}")
                self.assertEqual(self.serve("a"), "changed my_code.SEEN")
                self.own.SEEN.update(a=1, b=1)
                self.assertEqual(self.serve("a"), "other my_code.SEEN")

    def test_a_guest_replaces_no_method_and_nothing_outside_the_pack(self):
        self.load("SETTINGS = {'proxy': None}\nLogger = logging.Logger\ndef run(self, text): pass", is_guest=True)
        names = ("SETTINGS.proxy", "threading.last", "Logger.root", "__doc__", "new")
        for label in ("self:run", *(f"mypack/my_code:{name}" for name in names)):
            used = {**usage.make_empty(), "assigned": {label: {"value": torch.ones(1), "is_image": False}}}
            self.assertEqual(self.variables.find_unassignable(used, self.own_node, is_guest=True), label)

    def link_partner(self, x):
        """Returns the link to a partner whose step has run the node, and has returned x."""
        with self.watch.watching(None, ()) as observation:
            self.childs_node.run("")
        observed = {"variables": observation.usage, "code": {}, "unused_code": [], "files": {}}
        answer = payload.encode({"outputs": [x], "observed": observed}, "rows")
        tracer = mock.Mock(variables=self.variables, code=mock.Mock(describe=dict))
        link = partner_link.PartnerLink(mock.Mock(), tracer, "sampler", mock.Mock(), mock.Mock())
        link._job = mock.Mock(job=mock.Mock(is_guest=False), rows=mock.Mock(await_answer=lambda _: answer))
        return link

    def test_a_patch_that_writes_a_variable_is_named_with_the_remedy(self):
        x = torch.ones(1)
        for body in ("SEEN.append(1)", "global SEEN; SEEN = [1]"):
            self.load(f"SEEN = []\ndef run(self, text): {body}")
            partners = mock.Mock(links=[self.link_partner(x)], has_left=False, saved_seconds=0.0, waited_seconds=0.0)
            sampling = PatchedRows(Patch("node 3", "", "", True), partners)
            sampling._try(functools.partial(sampling._receive, [x]))
            clause = "a step with node 3 writes the variable my_code.SEEN. Bypass that node to share the steps"
            self.assertEqual(str(partners.dismiss.call_args.args[0]), clause, body)

    def test_the_rows_of_a_partner_with_another_variable_are_refused(self):
        self.load("GAIN = 1.0\ndef run(self, text): return GAIN")
        link = self.link_partner(x := torch.ones(1))
        self.assertEqual(link.receive(0, 0), [x])
        self.own.GAIN = 2.0
        with self.assertRaisesRegex(partner_link.Unusable, "another value of the variable my_code.GAIN"):
            link.receive(0, 0)

    def test_comfyui_repeats_an_assignment_that_precedes_all_reads(self):
        self.load("""
            last = None
            def run(self, text):
                global last
                last = torch.ones(len(text))
                self.text = text
                return last, self.text
        """)
        self.own.last = torch.zeros(7)
        self.assertEqual([self.serve("a"), self.serve("bb")], ["", ""])
        self.assertEqual((self.own.last.tolist(), self.own_node.text), ([1, 1], "bb"))

    def test_an_excluded_gpus_assignments_are_undone_unless_comfyui_has_replaced_them(self):
        self.load("""
            first = second = None
            def run(self, text):
                global first, second
                first = second = self.text = type(self).kind = text
        """)
        self.own.first = self.own.second = "own"
        self.assertEqual([self.serve("a"), self.serve("b")], ["", ""])
        self.own.second = "later"
        self.variables.assignments.undo({"cellar"})
        self.assertEqual((self.own.first, self.own_node.text, self.own.Node.kind), ("b", "b", "b"))
        self.variables.assignments.undo({"attic"})
        self.assertEqual((self.own.first, self.own.second, vars(self.own_node)), ("own", "later", {}))
        self.assertFalse(hasattr(self.own.Node, "kind"))

    def test_a_guest_assigns_only_within_the_nodes_own_pack(self):
        self.load("last = None\ndef run(self, text): pass", is_guest=True)
        stock = type("KSampler", (), {"__module__": "nodes"})()
        for label, node, is_allowed in (
            ("mypack/my_code:last", self.own_node, True),
            ("self:last", self.own_node, True),
            ("self:INPUT_IS_LIST", self.own_node, False),
            ("mypack/my_code:last", stock, False),
            ("self:last", stock, False),
        ):
            used = {**usage.make_empty(), "assigned": {label: usage.pack_assignment(None)}}
            self.assertEqual(self.variables.find_unassignable(used, node, is_guest=True), "" if is_allowed else label)

    def test_a_guest_assigns_no_text(self):
        self.load("last = None\ndef run(self, text):\n global last\n last = text or torch.ones(1)", is_guest=True)
        self.assertEqual([self.serve(""), self.serve("a")], ["", "changed my_code.last"])
        self.own.last = "a setting"
        self.assertEqual(self.serve(""), "changed my_code.last")
        self.assertEqual(self.own.last, "a setting")

    def test_a_path_counts_only_within_one_pc(self):
        for is_guest, cause in ((False, "other my_code.PATH"), (True, "")):
            self.load("PATH = '/home/den/lut.cube'\ndef run(self, text): return PATH", is_guest)
            self.own.PATH = "C:\\Users\\attic\\lut.cube"
            self.assertEqual(self.serve(), cause)

    def test_a_million_entries_are_compared_or_named(self):
        self.load("WORDS = [1] * 1_000_000\ndef run(self, text): return WORDS")
        self.own.WORDS[654_321] = 2
        self.assertEqual(self.serve(), "other my_code.WORDS")
        self.load("WORDS = dict.fromkeys(range(1_000_000), 1)\ndef run(self, text): return WORDS")
        self.assertEqual(self.serve(), "uses the variable my_code.WORDS, which is too large to compare")

    def test_an_iterator_is_named(self):
        self.load("STYLES = itertools.cycle('ab')\ndef run(self, text): return next(STYLES)")
        self.assertEqual(self.serve(), "uses the variable my_code.STYLES, which holds an iterator")

    def test_a_change_by_another_thread_is_found(self):
        self.load("N = [0]\ndef run(self, text):\n N[0]\n text()")
        with concurrent.futures.ThreadPoolExecutor(1) as other:
            self.assertEqual(self.serve(lambda: other.submit(self.child.N.append, 1).result()), "changed my_code.N")

    def test_a_thread_that_outlasts_its_node_is_named(self):
        self.load(
            "def wait(event): event.wait()\ndef run(self, text): threading.Thread(target=wait, args=[text]).start()"
        )
        event = threading.Event()
        self.addCleanup(event.set)
        self.assertEqual(self.serve(event), "leaves a thread running, which may change variables")

    def test_a_debugger_keeps_its_events(self):
        self.load("H = []\ndef run(self, text): H.append(text)")
        events = []

        def debug(frame, event, _):
            events.append((frame.f_code.co_name, event))
            return debug

        self.addCleanup(sys.settrace, sys.gettrace())
        sys.settrace(debug)
        self.assertEqual(self.serve(), "changed my_code.H")
        self.assertIs(sys.gettrace(), debug)
        self.assertIn(("run", "line"), events)

    def test_a_hook_around_the_node_may_keep_state(self):
        self.load("SEEN = []\ndef hook(): SEEN.append(1)\ndef run(self, text): text()")

        def get_output_data():
            self.child.hook()

        caller = get_output_data.__code__
        in_executor = types.FunctionType(caller, {"__name__": "execution"}, closure=get_output_data.__closure__)
        self.assertEqual(self.serve(in_executor), "")
        self.assertEqual(self.serve(get_output_data), "changed my_code.SEEN")

    def test_a_variable_in_a_compiled_function_counts(self):
        self.load(
            "GAIN = 2.0\ndef run(self, text): self.result = torch.compile(lambda x: GAIN * x, backend='eager')(text)"
        )
        self.addCleanup(torch.compiler.reset)
        self.own.GAIN = 3.0
        self.assertEqual([self.serve(torch.ones(1)) for _ in range(2)], ["other my_code.GAIN"] * 2)
        self.assertEqual(self.childs_node.result.tolist(), [2.0])


class WithoutMonitoring(Variables):
    def setUp(self):
        self.enterContext(mock.patch("comfyui.node_outputs.variables.tracing.reporting", tracing._tracing))

    def test_a_thread_with_a_forwarding_hook_can_run_a_node(self):
        """A guest's job thread has the hook of launch.py. One that an earlier node has started has that node's hook."""

        def start_thread():
            pool = self.enterContext(concurrent.futures.ThreadPoolExecutor(1))
            pool.submit(int).result()
            return pool

        self.addCleanup(threading.settrace, threading.gettrace())
        self.addCleanup(threading.setprofile, threading.getprofile())
        launch.forward_thread_hooks()
        pools = [start_thread()]
        with tracing.reporting(mock.Mock(**{"needs_lines.return_value": False})):
            pools.append(start_thread())
        for pool in pools:
            self.load("H = []\ndef run(self, text): H.append(text)")
            self.assertEqual(pool.submit(self.serve).result(), "changed my_code.H")
