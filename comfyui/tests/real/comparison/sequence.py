# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Plays the random API calls of one seed against one server.

Equal servers get equal calls. Calls that depend on the queue's state are made only while it is empty, or while a
gate blocks it. Half of the seeds assign all prompts to one worker, so that order and caches must be equal too.
"""

import contextlib
import copy
import posixpath
import random
import tempfile
import uuid
from pathlib import Path
from typing import Any

from differential import random_png
from graph import Graph

from comparison import graphs
from comparison.rig import name_worker
from comparison.session import Record, Session, find_files

STEPS = 10
JOB_QUERIES = [
    "", "status=pending", "status=in_progress,failed", "status=cancelled", "status=completed&limit=2",
    "limit=3&offset=1", "sort_order=asc", "workflow_id=first", "status=absent", "limit=0",
]  # fmt: skip


class Sequence:
    """The state of one seed's client."""

    def __init__(self, stack: contextlib.ExitStack, port: int, seed: int, classes: set[str]) -> None:
        self.rng = rng = random.Random(seed)
        self.folder = f"seed{seed}"
        self.record = Record(is_on_one_worker=rng.random() < 0.5)
        self.session = Session(stack, port, self.record)
        self.gates = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="sequence-gates-")))
        self.worker = name_worker(rng.randrange(2))
        self.is_blocked = False
        self.has_features = {f"{self.folder}-{name}": rng.random() < 0.5 for name in ("a", "b")}  # by client id
        self.core_outputs = [output for name, output in graphs.CORE_OUTPUTS.items() if name in classes]
        self.pack_outputs = [output for name, output in graphs.PACK_OUTPUTS.items() if name in classes]
        self.contents = [random_png(rng) for _ in range(3)]
        self.files: list[tuple[dict[str, str], int | None]] = []  # each with the index of its prompt
        self.bodies: list[dict[str, Any]] = []  # the requests that may be repeated
        self.unfinished: dict[str, str | None] = {}  # the client id of each prompt

    def play(self) -> Record:
        session = self.session
        for client_id, has_features in self.has_features.items():
            session.connect(client_id, has_features)
        session.request("/api/history", {"clear": True})
        self.flush_sockets()
        actions = [self.run_prompts, self.upload, self.block_queue, self.read_listing, self.delete_history]
        for action in self.rng.choices(actions, [5, 3, 2, 4, 1], k=STEPS):
            action()
        self.flush_sockets()
        for file, owner in self.files:  # Later prompts and uploads may have changed a name's content.
            session.view(file, owner)
        session.request("/api/history")
        session.request("/api/jobs")
        for messages in self.record.messages.values():
            session.wait_for("the status of an empty queue", lambda messages=messages: is_idle(messages))
        return self.record

    def flush_sockets(self) -> None:
        """Runs a prompt for each client, so that its socket has received all earlier messages."""
        for client_id in self.has_features:
            graph = Graph()
            graph.add("PreviewAny", source=graph.add("PrimitiveInt", value=self.rng.randrange(1 << 48)))
            self.submit({"prompt": graph, "client_id": client_id})
            self.drain()

    def submit(self, body: dict[str, Any], worker: str | None = None) -> str | None:
        if self.record.is_on_one_worker or self.is_blocked:
            worker = self.worker
        body = copy.deepcopy(body)
        if worker:
            for node in body["prompt"].values():
                node["_meta"] = {"distorch_worker": worker}
        if prompt_id := self.session.submit(body):
            self.unfinished[prompt_id] = body.get("client_id")
        return prompt_id

    def drain(self) -> None:
        """Waits for an empty queue, and then reads the new history entries and their files."""
        session = self.session
        session.wait_for("an empty queue", lambda: not any(session.client.get("/api/queue").values()))
        for prompt_id, client_id in self.unfinished.items():
            entry = session.request(f"/api/history/{prompt_id}").get(prompt_id)
            if entry is None:
                continue
            self.record.cached[prompt_id] = dict(entry["status"]["messages"]).get("execution_cached", {}).get("nodes")
            if client_id:
                session.wait_for_message(client_id, "executing", prompt_id=prompt_id, node=None)
            for file in find_files(entry["outputs"]):
                self.files.append((file, self.record.prompt_ids.index(prompt_id)))
                session.view(*self.files[-1])
        self.unfinished.clear()

    def submit_random_prompt(self) -> None:
        """Submits a new prompt, or repeats an earlier one."""
        rng = self.rng
        body = dict(rng.choice(self.bodies) if self.bodies and rng.random() < 0.25 else self.draw_body())
        if rng.random() < 0.2:
            body["prompt_id"] = str(uuid.UUID(int=rng.getrandbits(128), version=4))
        if self.is_blocked and rng.random() < 0.4:
            body |= rng.choice([{"front": True}, {"number": rng.choice([-1e9, 1e9]) + rng.uniform(0.1, 0.9)}])
        # An assigned node uses its worker's own state, and a blocked queue assigns all nodes.
        if not any(node["class_type"] == "SequenceCount" for node in body["prompt"].values()):
            self.submit(body, name_worker(rng.randrange(2)) if rng.random() < 0.4 else None)
        elif self.record.is_on_one_worker or not self.is_blocked:
            self.submit(body)

    def draw_body(self) -> dict[str, Any]:
        rng = self.rng
        body: dict[str, Any] = {"client_id": rng.choice(list(self.has_features))} if rng.random() < 0.85 else {}
        names = [name_input(file) for file, _ in self.files if file["filename"].endswith(".png")]
        outputs = self.core_outputs + (self.pack_outputs if body and rng.random() < 0.5 else [])
        prefixes = [f"{self.folder}/{prefix}" for prefix in ("p", "p", "sub/p", "q")]
        body["prompt"] = graphs.draw_graph(rng, outputs, prefixes, names)
        if rng.random() < 0.5:
            workflow = {"id": rng.choice(["first", "second"]), "nodes": []}
            body["extra_data"] = {"extra_pnginfo": {"workflow": workflow}, "api_key_comfy_org": "made-up"}
        if rng.random() < 0.1:
            body["partial_execution_targets"] = rng.sample(list(body["prompt"]), 2)
        self.bodies.append(body)
        return body

    def run_prompts(self) -> None:
        for _ in range(self.rng.randint(1, 4)):
            self.submit_random_prompt()
        self.drain()

    def upload(self) -> None:
        """Uploads one of a few contents under one of a few names."""
        rng = self.rng
        fields = {"subfolder": self.folder, "type": rng.choice(["input", "input", "temp", "output"])}
        fields["overwrite"] = rng.choice(["true", "false"])
        if file := self.session.upload(rng.choice(["a.png", "a.png", "a (1).png"]), rng.choice(self.contents), fields):
            self.files.append((file, None))
            self.session.view(file, None)

    def pick_id(self) -> str:
        """Returns the id of a recent prompt, or one that no prompt has."""
        return self.rng.choice([*self.record.prompt_ids[-6:], "00000000-0000-4000-8000-000000000000"])

    def read_listing(self) -> None:
        rng, prompt_id = self.rng, self.pick_id()
        paths = ["/api/queue", "/api/prompt", "/api/history", f"/api/history/{prompt_id}", f"/api/jobs/{prompt_id}"]
        paths += [f"/api/jobs?{query}" for query in rng.sample(JOB_QUERIES, 3)]
        if self.record.is_on_one_worker:  # The history has the order in which prompts end.
            paths += ["/api/history?max_items=2", f"/api/history?max_items=2&offset={rng.randrange(4)}"]
        for path in rng.sample(paths, 3):
            self.session.request(path)

    def delete_history(self) -> None:
        self.session.request("/api/history", self.rng.choice([{"clear": True}, *[{"delete": [self.pick_id()]}] * 3]))

    def block_queue(self) -> None:
        """Changes and reads the queue behind a running prompt, and then releases or interrupts that prompt."""
        rng, session = self.rng, self.session
        client_id, gate = rng.choice(list(self.has_features)), self.gates / str(len(self.record.prompt_ids))
        graph = Graph()
        image = graphs.add_colour(graph, rng)
        graph.add("SaveImage", images=image, filename_prefix=f"{self.folder}/p")
        graph.add("PreviewImage", images=graph.add("SequenceGate", image=image, text=str(gate)))
        self.is_blocked = True
        running = self.submit({"prompt": graph, "client_id": client_id})
        try:
            session.wait_for_message(client_id, "progress", prompt_id=running)
            for _ in range(rng.randint(0, 4)):
                self.submit_random_prompt()
            for _ in range(rng.randint(1, 4)):
                self.change_queue(running)
                self.read_listing()
            session.request("/api/queue")
            if rng.random() < 0.3:
                session.connect(client_id, self.has_features[client_id])
            stops = [("/api/interrupt", {}), ("/api/interrupt", {"prompt_id": running})]
            stops += [(f"/api/jobs/{running}/cancel", {}), ("/api/jobs/cancel", {"job_ids": [running]})]
            if rng.random() < 0.6:
                session.request(*rng.choice(stops))
                session.wait_for_message(client_id, "execution_interrupted", prompt_id=running)
        finally:
            gate.touch()
        self.is_blocked = False
        self.drain()

    def change_queue(self, running: str | None) -> None:
        """Sends a request that must not stop the running prompt."""
        prompt_id = self.pick_id()
        requests = [("/api/queue", {"delete": [prompt_id]})] * 3 + [("/api/queue", {"clear": True})]
        requests.append(("/api/history", {"delete": [prompt_id]}))
        if prompt_id != running:
            requests += [(f"/api/jobs/{prompt_id}/cancel", {}), ("/api/jobs/cancel", {"job_ids": [prompt_id]})]
            requests.append(("/api/interrupt", {"prompt_id": prompt_id}))
        self.session.request(*self.rng.choice(requests))


def name_input(file: dict[str, str]) -> str:
    """Returns the name by which a loader finds a file."""
    path = posixpath.join(file["subfolder"], file["filename"])
    return path if file["type"] == "input" else f"{path} [{file['type']}]"


def is_idle(messages: list[dict[str, Any]]) -> bool:
    """Returns whether a socket's last status has an empty queue."""
    status = next(message for message in reversed(messages) if message["type"] == "status")
    return status["data"]["status"]["exec_info"]["queue_remaining"] == 0


def play(port: int, seed: int, classes: set[str]) -> Record:
    """Returns the record of a seed. A server must play a seed only once, because its files remain."""
    with contextlib.ExitStack() as stack:
        return Sequence(stack, port, seed, classes).play()
