# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The program of a child process. It imports ComfyUI with the parent's flags and folders, and then runs worker.py.

It does not run ComfyUI's main.py, so it opens no port, database or log file, and runs no other pack's start script.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import ctypes
import gc
import importlib
import importlib.util
import os
import queue
import signal
import sys
import threading
import types
from typing import IO, Any

PR_SET_PDEATHSIG = 1
IMPORT_NICENESS = 4  # a higher one would starve the import on a busy PC
THREAD_PRIORITY_LOWEST = -2  # of the Windows API


def take_pipes() -> tuple[IO[bytes], IO[bytes]]:
    """Moves the pipes off the standard streams.

    A node may print. On Windows, loading a DLL can also block while another thread reads the standard input.
    """
    incoming, outgoing = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    return incoming, outgoing


def load_channel() -> Any:
    spec = importlib.util.spec_from_file_location("channel", os.path.join(os.path.dirname(__file__), "channel.py"))
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def read_until_closed(channel: Any, incoming: IO[bytes], inbox: queue.SimpleQueue[Any]) -> None:
    """Ends the process when the parent's end of the pipe closes, which happens however the parent ends."""
    try:
        while True:
            inbox.put(channel.receive(incoming))
    finally:
        os._exit(0)


def install_server() -> None:
    """Stands in for ComfyUI's module server, which packs import to add routes and to send messages."""
    from aiohttp import web

    instance = types.SimpleNamespace(
        routes=web.RouteTableDef(),
        app=web.Application(),
        client_id="child",  # without one, ComfyUI does not report which node it runs
        last_node_id=None,
        sockets_metadata={},
        prompt_queue=types.SimpleNamespace(currently_running={}),
        add_on_prompt_handler=lambda handler: None,
        send_sync=lambda *args, **kwargs: None,
    )
    module = sys.modules["server"] = types.ModuleType("server")
    vars(module)["PromptServer"] = type("PromptServer", (), {"instance": instance})


def lower_priority() -> None:
    """Lowers the CPU priority of the calling thread alone. Linux does not let a process raise it again."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            os.nice(IMPORT_NICENESS)
    elif sys.platform == "win32":
        ctypes.WinDLL("kernel32").SetThreadPriority(ctypes.c_void_p(-2), THREAD_PRIORITY_LOWEST)  # -2 is this thread


def import_comfyui(setup: dict[str, Any]) -> None:
    sys.argv, sys.path[:] = setup["argv"], setup["path"]
    importlib.import_module("comfy.options").enable_args_parsing()
    import folder_paths

    for name, (paths, extensions) in setup["model_folders"].items():
        folder_paths.folder_names_and_paths[name] = paths, set(extensions)
    for name, path in setup["folders"].items():
        getattr(folder_paths, f"set_{name}_directory")(path)
    install_server()
    import nodes

    asyncio.run(nodes.init_public_apis())


def import_packs(packs: list[str]) -> None:
    """Skips a pack that cannot be imported. ComfyUI then finds that its patches or nodes are missing."""
    import nodes

    for pack in packs:
        asyncio.run(nodes.load_custom_node(pack, set(nodes.NODE_CLASS_MAPPINGS)))


def main() -> None:
    if sys.platform == "linux":  # ends even a process that is stopped, or that never releases the interpreter lock
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    channel, (incoming, outgoing) = load_channel(), take_pipes()
    inbox: queue.SimpleQueue[Any] = queue.SimpleQueue()
    threading.Thread(target=read_until_closed, args=(channel, incoming, inbox), daemon=True).start()
    setup, _ = inbox.get()
    gc.disable()  # imports make few cycles, and each full collection visits all modules
    # The import takes seconds of CPU time, which the running prompt and a local agent need more.
    with concurrent.futures.ThreadPoolExecutor(1, initializer=lower_priority) as background:
        background.submit(import_comfyui, setup).result()
    import_packs(setup["packs"])
    gc.enable()
    importlib.import_module(setup["package"] + ".worker").Worker(outgoing).serve(inbox)


if __name__ == "__main__":
    main()
