# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A running double of ComfyUI, and a client of its routes."""

import dataclasses
import functools
import json
import os
import sys
import time
import urllib.error
import urllib.request

import script
import torch
from real.processes import Process, free_port

PYTHON = os.environ.get("DISTORCH_TEST_COMFYUI_PYTHON", sys.executable)  # of ComfyUI and its children
HANG_SECONDS = float(os.environ.get("DISTORCH_TEST_HANG_SECONDS", 120))  # only a hanging test reaches it
MAX_BACKOFF_SECONDS = 0.3  # between two polls
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))  # Building one loads all CA certificates.


@dataclasses.dataclass
class Result:
    """A finished prompt."""

    id: str
    messages: dict  # the data of the executor's messages, by event
    files: list  # the content of its saved files, with the field filename
    events: list  # what ComfyUI's process recorded during its turn
    history: dict  # its entry in ComfyUI's history

    @property
    def values(self):
        return torch.tensor([file["values"] for file in self.files])

    @property
    def local_steps(self):
        """The steps of ComfyUI's own model."""
        return sum(event["is_local"] for event in self.select("step"))

    @property
    def cluster_steps(self):
        """The steps of a split model."""
        return len(self.select("step")) - self.local_steps

    @property
    def classes(self):
        """The names of the Python classes of the nodes that have run, in order."""
        return [event["name"] for event in self.select("node")]

    @property
    def text(self):
        """All lines that were shown below its nodes."""
        return "\n".join(event["text"] for event in self.select("text"))

    def select(self, kind):
        return [event for event in self.events if event["kind"] == kind]


@functools.cache
def parse_event(line):
    """Is cached, because each poll reads the whole growing file. Callers must not change the result."""
    return json.loads(line)


def list_texts(events):
    """Returns the texts that some events have encoded."""
    return [event["text"] for event in events if event["kind"] == "encoding"]


def read_events(path):
    """Omits a line that is still being written."""
    try:
        return [parse_event(line) for line in path.read_text(encoding="utf-8").split("\n")[:-1]]
    except FileNotFoundError:
        return []


class ComfyUI:
    def __init__(self, root, folder, flags, variables):
        """root has the program, the models and the packs. folder gets all files of this process."""
        self.folder = folder
        self.gates = folder / "gates"
        self.output = folder / "output"
        self.guest_folder = None  # The scratch folders of the other PC's guest children are below it.
        self.port = free_port()
        for path in (self.gates, self.output):
            path.mkdir(parents=True, exist_ok=True)
        command = [PYTHON, root / "main.py", "--port", self.port, "--temp-directory", folder, *flags]
        command += ["--user-directory", folder / "user", "--output-directory", self.output]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("DISTORCH_")}
        environment.update(variables, OMP_NUM_THREADS="1")
        environment[script.GATES_VARIABLE] = str(self.gates)
        self.process = Process("ComfyUI", command, folder / "comfyui.log", environment)

    def wait_for_start(self):
        def is_listening():
            try:
                return self.request("/history") is not None
            except urllib.error.URLError:
                return False

        self.wait_until("it listens", is_listening)

    def wait_until(self, description, condition):
        """Returns the first true value of a condition.

        A long wait, such as for a child's start, polls less often, because each request costs ComfyUI's CPU time.
        """
        start = time.monotonic()

        def poll():
            time.sleep(min((time.monotonic() - start) / 5, MAX_BACKOFF_SECONDS))
            return condition()

        try:
            return self.process.wait_for(HANG_SECONDS, poll)
        except TimeoutError:
            raise TimeoutError(f"ComfyUI has not reached this state: {description}\n{self.process.tail()}") from None

    def request(self, path, body=None, headers=()):
        """Sends a GET, or with a body a POST, and returns the JSON of the answer."""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}{path}", data, dict(headers))
        with OPENER.open(request, timeout=HANG_SECONDS) as response:
            return json.load(response)

    def submit(self, prompt, **extra_data):
        """Queues a prompt, and returns its id."""
        return self.request("/prompt", {"prompt": prompt, "extra_data": extra_data})["prompt_id"]

    def wait_for_result(self, prompt_id):
        query = f"/history?prompt_id={prompt_id}"
        entry = self.wait_until("a prompt has ended", lambda: self.request(query).get(prompt_id))
        files = []
        for _, output in sorted(entry["outputs"].items()):
            for image in output.get("images", ()):
                path = self.output / image["subfolder"] / image["filename"]
                files.append({**json.loads(path.read_text(encoding="utf-8")), "filename": image["filename"]})
        events = self.read_events()
        own = [i for i, event in enumerate(events) if event.get("data", {}).get("prompt_id") == prompt_id]
        return Result(prompt_id, dict(entry["status"]["messages"]), files, events[own[0] : own[-1] + 1], entry)

    def run(self, prompt, **extra_data):
        return self.wait_for_result(self.submit(prompt, **extra_data))

    def read_log(self):
        return self.process.log.read_text(encoding="utf-8", errors="replace")

    def read_events(self):
        return read_events(self.folder / "temp" / script.EVENTS_FILE)

    def list_child_folders(self):
        return list((self.folder / "temp").glob("distorch-child-*"))

    def read_child_events(self):
        """Returns the events of the children that still run, including the guests."""
        events = []
        for root in filter(None, (self.folder / "temp", self.guest_folder)):
            for folder, _, names in os.walk(root):  # unlike glob, it ignores a folder that disappears
                if script.EVENTS_FILE in names and "child-" in folder:
                    events += read_events(root / folder / script.EVENTS_FILE)
        return events

    def close_gate(self, process, seed, step=0, action=script.WAIT):
        """Stops the samplings of a seed after some steps, in the "parent" or in a "child". Returns the gate."""
        gate = self.gates / f"{process}-{seed}-{step}"
        gate.write_text(action, encoding="utf-8")
        return gate

    def wait_at_gate(self, gate):
        read = self.read_events if gate.name.startswith("parent") else self.read_child_events
        self.wait_until(f"a sampler is at {gate.name}", lambda: any(e.get("name") == gate.name for e in read()))

    def open_gate(self, gate):
        gate.unlink(missing_ok=True)
