# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs a ComfyUI that lacks names of the boundary table, and prints what a user would see, as JSON.

    python comfyui/tests/missing_names.py COMFYUI_DIR SCRATCH_DIR [VERSION]

COMFYUI_DIR is the double or a checkout. VERSION replaces its version, so that the names of later versions are expected.
PyTorch is imported once, and each case is a fork of this process.
"""

import collections
import contextlib
import importlib
import json
import os
import pathlib
import sys
import threading
import time
import traceback
import urllib.error
import urllib.request

import hidden_names
import signatures
from real.processes import free_port

PACK = pathlib.Path(__file__).resolve().parents[1]
ENTRIES = [entry for entry in signatures.load("table").ENTRIES if not entry.is_optional]
# Without one of these, the pack cannot add the tab's route.
NAMES_OF_ROUTES = ("server.PromptServer.instance", "server.PromptServer.routes")
PROMPT = {"1": {"class_type": "TestImage", "inputs": {}}}
DEADLINE_SECONDS = 120  # for each wait. Only a failure reaches it.
POLL_SECONDS = 0.01
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class TestImage:
    """An output node of ComfyUI's own."""

    RETURN_TYPES = ()
    FUNCTION = "make"
    OUTPUT_NODE = True
    made_count = 0

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {}}

    def make(self):
        TestImage.made_count += 1
        return ()


def import_comfyui(folder, scratch):
    """Imports main.py with the pack as its only custom node, and with Use my other GPUs on."""
    settings = scratch / "user" / "default" / "comfy.settings.json"
    settings.parent.mkdir(parents=True)
    settings.write_text(json.dumps({"distorch.useOtherPCs": True}), encoding="utf-8")
    (scratch / "custom_nodes").mkdir()
    (scratch / "custom_nodes" / "distorch").symlink_to(PACK)
    sys.path.insert(0, folder)
    sys.argv = ["main.py", "--cpu", "--offline", "--database-url=sqlite:///:memory:"]
    sys.argv += [f"--user-directory={scratch / 'user'}", f"--temp-directory={scratch}", f"--front-end-root={scratch}"]
    main = importlib.import_module("main")
    main.cuda_malloc_warning = lambda: None  # It fails unless main.py runs as a program.
    sys.modules["folder_paths"].folder_names_and_paths["custom_nodes"] = [str(scratch / "custom_nodes")], set()
    sys.modules["nodes"].NODE_CLASS_MAPPINGS["TestImage"] = TestImage
    return main


def run_in_fork(function, *args):
    """Returns a function's result, or its traceback under the key "error"."""
    reader, writer = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            result = function(*args)
        except BaseException:
            result = {"error": traceback.format_exc()}
        with os.fdopen(writer, "w", encoding="utf-8") as pipe:
            json.dump(result, pipe)
        os._exit(0)
    os.close(writer)
    with os.fdopen(reader, encoding="utf-8") as pipe:
        text = pipe.read()
    os.waitpid(pid, 0)
    return json.loads(text)


def check_each_name(main, entries):
    """Returns the notices of the pack's check while one name is missing, by that name and by feature."""
    main.start_comfyui()
    boundary = next(
        module for name, module in list(sys.modules.items()) if name.endswith("distorch.comfy_internals.boundary")
    )
    notices = {"": {feature.name: text for feature, text in boundary.notices.items()}}
    table = boundary.ENTRIES
    boundary.log.disabled = True
    for entry in entries:
        boundary.notices.clear()
        boundary.ENTRIES = [row for row in table if row.name == entry.name]
        with hidden_names.hiding(entry):
            boundary.check()
        notices[entry.name] = {feature.name: text for feature, text in boundary.notices.items()}
    return notices


def wait_for(read):
    """Returns the first true result of read, which may find the server's port closed."""
    deadline = time.monotonic() + DEADLINE_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(ConnectionRefusedError):
            if result := read():
                return result
        time.sleep(POLL_SECONDS)
    raise TimeoutError("ComfyUI has not started, or has not finished the prompt")


def request(port, path, body=None):
    """Returns the JSON answer of the ComfyUI in this process. An HTTP error gives its status under that key."""
    data = None if body is None else json.dumps(body).encode()
    try:
        with OPENER.open(f"http://127.0.0.1:{port}{path}", data, DEADLINE_SECONDS) as answer:
            return json.loads(answer.read() or "{}")
    except urllib.error.HTTPError as error:
        error.close()
        return {"status": error.code}
    except urllib.error.URLError as error:
        raise error.reason from None


def use_comfyui(main, entries, log_file):
    """Starts ComfyUI without the entries' names, presses Cancel and Unload Models, runs a prompt and reads the tab."""
    with open(log_file, "wb") as log:
        os.dup2(log.fileno(), 2)
    port = main.args.port = free_port()
    with contextlib.ExitStack() as stack:
        for entry in entries:
            stack.enter_context(hidden_names.hiding(entry))
        loop, _, start_all = main.start_comfyui()
        threading.Thread(target=loop.run_until_complete, args=(start_all(),), daemon=True).start()
        tab = wait_for(lambda: request(port, "/distorch/sidebar"))
        answers = [request(port, "/interrupt", {}), request(port, "/free", {"unload_models": True})]
        prompt_id = request(port, "/prompt", {"prompt": PROMPT})["prompt_id"]
        status = wait_for(lambda: request(port, "/history").get(prompt_id))["status"]
    is_made = status["completed"] and TestImage.made_count == 1 and answers == [{}, {}]
    return {"tab": tab, "is_made": is_made, "log": log_file.read_text(encoding="utf-8")}


def group_by_effect(entries):
    """Returns the entries in groups whose names turn the same features off.

    The pack behaves the same whichever name of a group is missing, unless it uses that name. So one start without the
    whole group stands for a start without each of its names.
    """
    features = collections.defaultdict(set)
    for entry in entries:
        features[entry.name].add(entry.feature)
    groups = collections.defaultdict(dict)
    for entry in entries:
        alone = entry.name if entry.name in NAMES_OF_ROUTES else ""
        groups[frozenset(features[entry.name]), alone][entry.name] = entry
    return [list(group.values()) for group in groups.values()]


def run(folder, scratch, version=""):
    output = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(2, 1)
    main = import_comfyui(folder, pathlib.Path(scratch))
    versions = importlib.import_module("comfyui_version")
    versions.__version__ = version or versions.__version__
    for entry in ENTRIES:
        importlib.import_module(entry.module)
    entries = list(filter(signatures.load("inspection").is_expected, ENTRIES))
    sys.pycache_prefix = os.path.join(scratch, "bytecode")  # The first fork compiles the pack for the others.
    sys.dont_write_bytecode = False
    result = {"notices": run_in_fork(check_each_name, main, entries), "starts": []}
    for group in [[], *group_by_effect(entries)]:
        seen = run_in_fork(use_comfyui, main, group, pathlib.Path(scratch, "log"))
        result["starts"].append({**seen, "names": [entry.name for entry in group]})
    with output:
        json.dump(result, output)


if __name__ == "__main__":
    run(*sys.argv[1:])
