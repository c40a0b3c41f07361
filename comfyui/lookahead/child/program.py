# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The program of a child process. It confines itself, and then runs launch.py and worker.py of workers/child.

It has the parent's flags and folders. It opens no port, database file or log file, and runs no pack's start script.
With the arguments --guest FILE, this PC's agent has started it for another PC, and guest_setup.py makes its setup.
The path of this file must not change: agent.direct_jobs.command and the setup's stored guest_command name it.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import ctypes
import functools
import gc
import importlib
import importlib.util
import io
import os
import queue
import signal
import struct
import sys
import threading
import traceback
from collections.abc import Callable
from typing import IO, TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ...workers.protocol import messages

GUEST_FLAG = "--guest"
ONLY_PACKS_FLAG = "--only-packs"  # After FILE, it narrows the consent to all installed nodes to those of node packs.
MODELS_FLAG = "--models"  # After FILE, it names a folder that takes the place of this ComfyUI's folder models.
PR_SET_PDEATHSIG = 1
MAX_OOM_SCORE = 1000
IMPORT_NICENESS = 4  # a higher one would starve the import on a busy PC
# Constants of the Windows API.
CURRENT_PROCESS = -1
CURRENT_THREAD = -2
THREAD_PRIORITY_LOWEST = -2
PROCESS_POWER_THROTTLING = 4
POWER_THROTTLING_VERSION = 1
POWER_THROTTLING_EXECUTION_SPEED = 1

Inbox = queue.SimpleQueue[Any]


def take_pipes() -> tuple[IO[bytes], IO[bytes]]:
    """Moves the pipes off the standard streams.

    A node may print. On Windows, loading a DLL can also block while another thread reads the standard input.
    """
    incoming = os.fdopen(os.dup(0), "rb")
    outgoing = os.fdopen(os.dup(1), "wb")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    for stream in (sys.stdout, sys.stderr):  # On Windows, a pipe has a code page such as cp1252.
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(encoding="utf-8", errors="backslashreplace")
    return incoming, outgoing


def load_module(name: str, *path: str) -> Any:
    """Imports a file of the pack without the pack, which would import PyTorch."""
    folder = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
    spec = importlib.util.spec_from_file_location(name, os.path.join(folder, *path))
    assert spec is not None and spec.loader is not None
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def read_until_closed(channel: Any, incoming: IO[bytes], inbox: Inbox) -> None:
    """Ends the process when the parent's end of the pipe closes, which happens however the parent ends."""
    try:
        while True:
            inbox.put(channel.receive(incoming))
    finally:
        os._exit(0)


def read_as_guest(channel: Any, rules: Any, incoming: IO[bytes], inbox: Inbox) -> None:
    """Does the same for messages from another PC. It also ends the process if one of them breaks the rules."""
    input_sizes: list[int] = []  # Since the last job.
    try:
        while True:
            is_control, message, payload = channel.receive_frame(incoming)
            if is_control:
                inbox.put(({"type": "control", "message": message}, b""))
                continue
            rules.check_envelope(message)
            if message["type"] == "job":
                input_sizes = []
            elif message["type"] == "input":
                input_sizes.append(len(payload))
                rules.check_inputs(input_sizes)
            inbox.put((message, payload))
    except ValueError as error:
        print(f"the other PC's message is refused: {error}", file=sys.stderr, flush=True)
        os._exit(1)
    finally:
        os._exit(0)


def read_guest_setup(channel: Any, rules: Any, incoming: IO[bytes], offer_path: str) -> Any:
    """Returns a messages.GuestSetup from the first messages of this PC's agent and of the other PC."""
    is_control, host, _ = channel.receive_frame(incoming)
    if not is_control:
        raise ValueError("only distorch's agent can start a guest")
    hello, _ = channel.receive(incoming)
    rules.check_hello(hello)
    guest_setup = load_module("distorch_guest_setup", "workers", "child", "guest_setup.py")
    setup = guest_setup.build(offer_path, host, load_confinement().work_folder(host["scratch"]))
    if MODELS_FLAG in sys.argv:
        guest_setup.replace_models_folder(setup, sys.argv[sys.argv.index(MODELS_FLAG) + 1])
    guest_setup.apply_hello(setup, hello, rules.PRECISION_FLAGS)
    if setup["gpu"]:
        load_module("distorch_gpu_choice", "workers", "protocol", "gpu_choice.py").select(setup["gpu"], os.environ)
    return setup


@functools.cache
def load_confinement() -> Any:
    return load_module("distorch_confinement", "workers", "confinement", "__init__.py")


def lower_priority() -> None:
    """Lowers the CPU priority of the calling thread alone. Linux does not let a process raise it again."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            os.nice(IMPORT_NICENESS)
    elif sys.platform == "win32":
        ctypes.WinDLL("kernel32").SetThreadPriority(ctypes.c_void_p(CURRENT_THREAD), THREAD_PRIORITY_LOWEST)


def accept_oom_kill() -> None:
    """Has Linux end this process instead of ComfyUI if the RAM runs out."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "w", encoding="ascii") as file:
            file.write(str(MAX_OOM_SCORE))


def disable_power_throttling() -> None:
    """Windows 11 otherwise runs a process without a window on its slowest cores."""
    if sys.platform == "win32":
        state = struct.pack("III", POWER_THROTTLING_VERSION, POWER_THROTTLING_EXECUTION_SPEED, 0)
        set_information = ctypes.WinDLL("kernel32").SetProcessInformation
        set_information(ctypes.c_void_p(CURRENT_PROCESS), PROCESS_POWER_THROTTLING, state, len(state))


def describe_start_failure(error: BaseException, stage: str) -> messages.StartFailed:
    """Returns the last message of a child that cannot start."""
    text = "".join(traceback.format_exception(error))
    cause = f"{type(error).__name__}: {error}"
    if isinstance(error, SystemExit):
        cause += " (ComfyUI exits if it lacks the package for a flag such as --use-sage-attention)"
    return {"type": "failed", "stage": stage, "error": cause, "traceback": text}


def make_job_thread(setup: Any, exempt: Any) -> Any:
    """Returns the confinement.JobThread for a messages.GuestSetup."""
    confinement = load_confinement()
    limits = confinement.ReadLimits(
        work=confinement.work_folder(setup["scratch"]),
        kernel_cache=setup["kernel_cache"],
        comfyui=setup["path"][0],
        packs=list(setup["packs"].values()),
        packs_folders=setup["model_folders"]["custom_nodes"][0],
        secrets=setup["secret_files"],
        private=setup["owners_folders"],
    )
    return confinement.JobThread(limits, exempt)


def start_worker(
    setup: messages.Setup, launch: Any, start_threads: Callable[[], None], sender: Any, is_guest: bool
) -> tuple[Any, messages.Ready]:
    """Returns the worker, and its first message."""
    allows_only_packs = is_guest and ONLY_PACKS_FLAG in sys.argv  # ComfyUI's start replaces the arguments.
    confinement = load_confinement()
    kernel_cache = setup["kernel_cache"]
    exempt = confinement.ExemptFiles()
    tuning = confinement.Tuning()
    gaps = confinement.confine(setup["scratch"], setup["secret_files"], setup["lowers_integrity"], kernel_cache, exempt)
    job_thread = make_job_thread(setup, exempt) if is_guest else None
    start_threads()  # a thread that started before the confinement would stay free
    gc.disable()  # imports make few cycles, and each full collection visits all modules
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    # The start takes seconds of CPU time, which the running prompt and a local agent need more.
    with concurrent.futures.ThreadPoolExecutor(1, initializer=lower_priority) as background:
        background.submit(launch.start_comfyui, setup, confinement.work_folder(setup["scratch"]), loop).result()
    packs = {name: path for name, path in setup["packs"].items() if not gaps or name in setup["trusted"]}

    def announce(pack: str) -> None:
        if not is_guest:  # Another PC does not learn the owner's packs.
            sender.send({"type": "importing", "pack": pack})

    failed = launch.import_packs(packs, confinement, loop, announce)
    gc.enable()
    if (own_failure := failed.get(setup["own_pack"])) is not None:
        raise ImportError(f"distorch's node pack {own_failure['reason']}\n{own_failure['traceback']}")
    announce("")  # a later failure is not the last pack's
    boundary = importlib.import_module("..comfy_internals.boundary", setup["package"])
    boundary.require(boundary.Feature.LOOKAHEAD)  # A guest's ComfyUI may have changed since it described itself.
    if setup["gpu"]:
        launch.verify_gpu(setup)
    module = importlib.import_module("..workers.child.worker", setup["package"])
    if allows_only_packs:
        importlib.import_module("..workers.planning.catalog", setup["package"]).remove_code_classes()
    if job_thread is not None:
        job_thread.allow_models([])
        job_thread.is_confined &= not gaps
    worker = module.Worker(sender, setup, confinement.take_denial, job_thread, tuning)
    return worker, {
        "type": "ready",
        "ram_bytes": 0,  # The worker measures it.
        "gaps": gaps,
        "skipped": [name for name in setup["packs"] if name not in packs],
        "failed": {name: failure["reason"] for name, failure in failed.items()},
        "tracebacks": {name: failure["traceback"] for name, failure in failed.items()},
    }


def main() -> None:
    if sys.platform == "linux":  # ends even a process that is stopped, or that never releases the interpreter lock
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    accept_oom_kill()
    disable_power_throttling()
    channel = load_module("distorch_channel", "workers", "protocol", "channel.py")
    launch = load_module("distorch_launch", "workers", "child", "launch.py")
    incoming, outgoing = take_pipes()
    inbox: Inbox = queue.SimpleQueue()
    sender = load_module("distorch_sender", "workers", "child", "sender.py").Sender(
        functools.partial(channel.send, outgoing)
    )
    is_guest = sys.argv[1:2] == [GUEST_FLAG]
    try:
        if is_guest:
            rules = load_module("distorch_guest_rules", "workers", "protocol", "guest.py")
            setup = read_guest_setup(channel, rules, incoming, sys.argv[2])
            read = functools.partial(read_as_guest, channel, rules, incoming, inbox)
        else:
            setup, _ = channel.receive(incoming)
            read = functools.partial(read_until_closed, channel, incoming, inbox)

        def start_threads() -> None:
            threading.Thread(target=read, daemon=True).start()
            if is_guest:
                threading.Thread(target=sender.send_heartbeats, daemon=True).start()

        worker, ready = start_worker(setup, launch, start_threads, sender, is_guest)
    except launch.GPUError as error:
        sender.send(describe_start_failure(error.__cause__, "gpu"))
    except BaseException as error:  # ComfyUI's start-up may also call sys.exit
        sender.send(describe_start_failure(error, "start"))
    else:
        try:
            worker.serve(inbox, ready)
        except BaseException:
            print(traceback.format_exc(), file=sys.stderr, flush=True)  # ComfyUI's stream has a buffer.
    os._exit(1)  # a pack's thread could keep the process alive


if __name__ == "__main__":
    main()
