# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What a worker tells its farm: which nodes may have state, the digests of model files, and its handlers' results."""

import asyncio
import hashlib
import importlib.util
import json
import os
import pathlib
import runpy
import sys
import tempfile
import threading
import unittest
from unittest import mock

import folder_paths
import nodes
from aiohttp import web

from comfyui.comfy_internals.host import input_copies
from comfyui.farm import digests, node_state, routes

PACK = """
import functools, itertools, os, random, sys
CACHE, LOGGED, SIZES, STORE = {}, set(), {"small": 1}, {}
total, numbers = 0, itertools.count()

def remember(key, value): CACHE[key] = value
def find_store(): return STORE
def warn_once(text):
    if text not in LOGGED:
        LOGGED.add(text)
        print(text)

class Database:
    def __init__(self): self.rows = []
    def write(self, row): self.rows.append(row)
database = Database()

def make_counter():
    value = 0
    def advance():
        nonlocal value
        value += 1
        return value
    return advance
def with_history(function):
    calls = []
    def wrapper(*args): return calls.append(args) or function(calls)
    return wrapper
def make_scaler(factor): return lambda sizes: sizes.append(factor)
next_id, scale, dice = make_counter(), make_scaler(2), random.Random(0)
@functools.lru_cache(maxsize=1)
def find_session(): return []
def push(values, value): values.append(value)

class Node:
    FUNCTION = "run"
class Plain(Node):
    def __init__(self): self.factor = 2
    def run(self, sizes):
        sizes.append(SIZES["small"] * self.factor)
        warn_once("slow")
        Database().write(1)
        os.remove("scratch")
        sys.path.insert(0, "lib")
        scale(sizes)
        cls = make_counter()
        return cls()
class Saver(Node):
    OUTPUT_NODE = True
    def run(self): return {"ui": {}}
class Writer(Node):
    def run(self, value): remember("key", value)
class Reader(Node):
    def run(self): return CACHE["key"]
class Heir(Reader):
    pass
class Total(Node):
    def run(self):
        global total
        total += 1
        return total
class Counter(Node):
    def run(self): return self.step()
    def step(self): self.count += 1
class Aliased(Node):
    def run(self):
        store = find_store()
        store["key"] = 1
class Iterating(Node):
    def run(self): return next(numbers)
class Recorder(Node):
    def run(self): return database.write(1)
class Enclosing(Node):
    def run(self): return next_id()
class Decorated(Node):
    @with_history
    def run(self): return ()
class Memoised(Node):
    def run(self): push(find_session(), 1)
class Defaulting(Node):
    def run(self, *, seen=[0]): seen[0] += 1
class Drawing(Node):
    def run(self): return dice.random()
class Owning(Node):
    def __init__(self): self.own = Database()
    def run(self): return self.own.write(1)
class Collecting(Node):
    def __init__(self): self.frames = []
    def run(self): return push(self.frames, 1)
class Reflecting(Node):
    def run(self): setattr(self, "runs", getattr(self, "runs", 0) + 1)
class Silent(Node):
    OUTPUT_NODE = True
    def run(self): return ()
class Loader(Node):
    def run(self): return ()
    @classmethod
    def IS_CHANGED(cls): return float("nan")
class Batched(Node):
    @classmethod
    def INPUT_TYPES(cls): return {"optional": {"batch": ("BATCH",)}, "hidden": {"prompt": "PROMPT"}}
    def run(self, batch=None, prompt=None):
        if batch is not None and batch.is_open: remember("key", batch)
class Hidden(Batched):
    def run(self, batch=None, prompt=None):
        if prompt is not None: remember("key", prompt)
Generated = type("Generated", (Node,), {})
"""
CAUSES = {
    "Plain": "",
    "Saver": "",
    "Writer": "variable CACHE",
    "Reader": "variable CACHE",
    "Heir": "variable CACHE",
    "Total": "variable total",
    "Counter": "variable count",
    "Aliased": "variable STORE",
    "Iterating": "variable numbers",
    "Recorder": "variable database",
    "Enclosing": "variable next_id",
    "Decorated": "variable run",
    "Memoised": "variable find_session",
    "Defaulting": "variable seen",
    "Drawing": "variable dice",
    "Owning": "variable own",
    "Collecting": "variable frames",
    "Reflecting": "variable __dict__",
    "Silent": "reports nothing",
    "Loader": "IS_CHANGED",
    "Batched": "variable CACHE",
    "Hidden": "variable CACHE",
    "Generated": "cannot be read",
}


class NodeState(unittest.TestCase):
    def test_each_kind_of_state_is_named(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        path = pathlib.Path(folder, "pack", "__init__.py")
        path.parent.mkdir()
        path.write_text(PACK)
        path.with_name("broken.py").write_text("print 'old'")
        spec = importlib.util.spec_from_file_location("examined_pack", path)
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
        self.enterContext(mock.patch.dict(sys.modules, examined_pack=module))
        reports = node_state.examine_all({"Core": dict, **{name: getattr(module, name) for name in CAUSES}}, [folder])
        self.assertEqual(reports.keys(), CAUSES.keys())
        for name, cause in CAUSES.items():
            with self.subTest(name):
                self.assertRegex(reports[name]["cause"], cause or "^$")
                self.assertEqual(reports[name]["explained_by_file"], name == "Loader")
                self.assertEqual(reports[name]["only_with"], ["batch"] if name == "Batched" else [])


SEED_PACK = """
import functools, threading
class Seed:
    FUNCTION = "run"
    def run(self): return ()
def fail(request): raise KeyError("widget")
def advance(server, request):
    request["seed"] += 1
    server.send_sync("seed", {"value": request["seed"]})
    executor = threading.Thread(target=server.send_sync, args=("progress", {}))
    executor.start()
    executor.join()
    return request
def register(server): server.add_on_prompt_handler(functools.partial(advance, server))
"""


class PromptHandlers(unittest.TestCase):
    def setUp(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.enterContext(mock.patch.dict(folder_paths.folder_names_and_paths, custom_nodes=([folder], set())))
        double = pathlib.Path(folder_paths.__file__).with_name("server.py")  # The tests' own module has that name.
        server_class = runpy.run_path(str(double))["PromptServer"]
        self.send = self.enterContext(mock.patch.object(server_class, "send_sync"))
        self.own_handler = self.enterContext(mock.patch.object(input_copies, "NAMED_COPY")).findall
        self.own_handler.return_value = []
        self.server = server_class(None, None)
        input_copies.install(self.server)
        routes.serve(self.server)
        self.pack = self.load(pathlib.Path(folder, "Seed-Pack", "__init__.py"), "seed_pack")
        self.pack.register(self.server)
        self.single = self.load(pathlib.Path(folder, "single.py"), "single_pack")

    def load(self, path, name):
        path.parent.mkdir(exist_ok=True)
        path.write_text(SEED_PACK)
        spec = importlib.util.spec_from_file_location(name, path)
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
        self.enterContext(mock.patch.dict(sys.modules, {name: module}))
        return module

    def call(self, method, route, body=None):
        request = web.Request(json.dumps(body).encode(), {}, {}, "192.0.2.7")
        answer = asyncio.run(self.server.routes.handlers[method, "/distorch/" + route](request))
        return json.loads(answer.body) if answer.status == 200 else answer.status

    def test_handlers_run_once_and_their_messages_go_to_the_farm(self):
        handled = self.call("POST", "prompt-handlers", {"request": {"seed": 7}})
        messages = [{"type": "seed", "data": {"value": 8}}]
        self.assertEqual(handled, {"request": {"seed": 8}, "packs": ["seed-pack"], "messages": messages})
        self.send.assert_called_once_with("progress", {}, None)
        self.own_handler.assert_not_called()
        self.assertEqual(self.server.trigger_on_prompt({"seed": 8, "distorch_handled": ["seed-pack"]}), {"seed": 8})
        self.own_handler.assert_called_once()
        self.assertEqual(self.server.trigger_on_prompt({"seed": 8}), {"seed": 9})
        self.send.assert_any_call("seed", {"value": 9})

    def test_a_skipped_pack_runs_at_the_submission(self):
        self.single.register(self.server)
        handled = self.call("POST", "prompt-handlers", {"request": {"seed": 7}, "skip": ["seed-pack"]})
        self.assertEqual((handled["request"], handled["packs"]), ({"seed": 8}, ["single"]))
        self.assertEqual(self.server.trigger_on_prompt({"seed": 8, "distorch_handled": ["single"]}), {"seed": 9})

    def test_a_failed_handler_does_not_stop_the_others(self):
        self.server.on_prompt_handlers.insert(0, self.single.fail)
        with self.assertLogs("distorch"):
            self.assertEqual(self.call("POST", "prompt-handlers", {"request": {"seed": 7}})["request"], {"seed": 8})

    def test_bad_bodies_are_refused(self):
        for body in (None, [], {}, {"request": {}, "skip": "all"}):
            self.assertEqual(self.call("POST", "prompt-handlers", body), 400)

    def test_the_report_names_the_classes_of_packs_with_a_handler(self):
        with mock.patch.dict(nodes.NODE_CLASS_MAPPINGS, {"A": self.pack.Seed, "B": self.single.Seed}, clear=True):
            reports = self.call("GET", "node-state")
        self.assertEqual({name: each["has_prompt_handler"] for name, each in reports.items()}, {"A": True, "B": False})


class Digests(unittest.TestCase):
    def setUp(self):
        self.root = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.file = self.root / "unet" / "a.gguf"
        self.file.parent.mkdir()
        self.file.write_bytes(b"old")
        folders = {"unet_gguf": ([str(self.file.parent)], {".gguf"})}
        self.enterContext(mock.patch.dict(folder_paths.folder_names_and_paths, folders, clear=True))
        self.enterContext(mock.patch.object(folder_paths, "get_user_directory", return_value=str(self.root)))
        self.hash_file = self.enterContext(mock.patch.object(digests, "_hash_file", wraps=digests._hash_file))

    def require_digest(self, cache, content):
        expected = {"a.gguf": {"unet_gguf": hashlib.sha256(content).hexdigest()}}
        self.assertEqual(cache.describe(["a.gguf"], 120), expected)

    def test_a_file_is_read_once_until_it_is_replaced(self):
        self.require_digest(digests.DigestCache(), b"old")
        restarted = digests.DigestCache()
        self.require_digest(restarted, b"old")
        self.assertEqual(self.hash_file.call_count, 1)
        status, copy = self.file.stat(), self.root / "copy"
        copy.write_bytes(b"new")
        os.utime(copy, ns=(status.st_atime_ns, status.st_mtime_ns))
        copy.replace(self.file)
        self.require_digest(restarted, b"new")

    def test_a_slow_file_is_pending(self):
        cache, may_read = digests.DigestCache(), threading.Event()
        self.hash_file.side_effect = lambda _: may_read.wait() and mock.DEFAULT
        self.assertIsNone(cache.describe(["a.gguf"], 0))
        may_read.set()
        self.require_digest(cache, b"old")

    def test_bad_names_and_a_damaged_cache_are_ignored(self):
        (self.root / digests.FILE.name).write_text("[")
        names = ["../" + digests.FILE.name, str(self.file), "missing.gguf", "\0"]
        cache = digests.DigestCache()
        self.assertEqual(cache.describe(names, 120), {name: {} for name in names})
        self.require_digest(cache, b"old")
