# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Lets a test observe and pace a running double. ComfyUI has no such module.

It uses files, because a confined child can only read them, or write them in its temporary folder.
"""

import concurrent.futures
import json
import os
import threading
import time

import comfy.model_management
import folder_paths

GATES_VARIABLE = "RIG_GATES"  # Names the folder of the gates. A guest child gets no variable with DISTORCH_.
EVENTS_FILE = "events.jsonl"  # in the temporary folder
STEP_SECONDS = 1.0  # that a step of a local model takes on the virtual clock
POLL_SECONDS = 0.01
LOAD = "load"  # In place of a seed, it names the gate of load_models_gpu.
WAIT = "wait"  # until the gate is opened, or the prompt is interrupted
HANG = "hang"  # until the gate is opened
CRASH = "crash"
FAIL = "fail"
OUT_OF_MEMORY = "out of memory"  # once

_lock = threading.Lock()
_seconds = 0.0


def read_clock():
    """Returns the virtual time, which only local steps and the test advance."""
    return _seconds


def advance_clock(seconds):
    global _seconds
    with _lock:
        _seconds += seconds


def name_process():
    return "child" if os.environ.get("DISTORCH_LOOKAHEAD_CHILD") else "parent"


def record(kind, **fields):
    """Appends an event to this process's file. It does nothing unless a test has started the process."""
    if GATES_VARIABLE in os.environ:
        with _lock, open(os.path.join(folder_paths.get_temp_directory(), EVENTS_FILE), "a", encoding="utf-8") as file:
            file.write(json.dumps({"kind": kind, "pid": os.getpid(), **fields}) + "\n")


def pass_gate(seed, step):
    """Does what the test has asked for after a number of a sampling's steps."""
    name = f"{name_process()}-{seed}-{step}"
    if action := read_gate(name):
        record("gate", name=name)
    while action:
        if action == CRASH:
            os._exit(70)
        if action == FAIL:
            raise RuntimeError("the test has made this sampler fail")
        if action == OUT_OF_MEMORY:
            os.remove(os.path.join(os.environ[GATES_VARIABLE], name))
            raise comfy.model_management.OOM_EXCEPTION("the test has filled the GPU")
        if action == WAIT:
            comfy.model_management.throw_exception_if_processing_interrupted()
        time.sleep(POLL_SECONDS)
        action = read_gate(name)


def read_gate(name):
    """Reads it on another thread, because a child would count the file as an input of the running node."""
    if GATES_VARIABLE not in os.environ:
        return ""
    with concurrent.futures.ThreadPoolExecutor(1) as thread:
        return thread.submit(_read_file, name).result()


def _read_file(name):
    try:
        with open(os.path.join(os.environ[GATES_VARIABLE], name), encoding="utf-8") as file:
            return file.read()
    except FileNotFoundError:
        return ""
