# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""cluster/endpoint/guest.py with a real coordinator and two agents.

The guest child is a script that echoes its frames.
"""

import json
import os
import struct
import sys
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import test_cluster
import torch
from real.processes import free_port

from comfyui import wire
from comfyui.cluster import client, connection
from comfyui.cluster.endpoint import guest
from comfyui.errors import ClusterError
from comfyui.workers.processes import process
from comfyui.workers.protocol import channel

CONTROL_BIT = 1 << 63
CHILD = """
import json, os, struct, sys

def receive():
    text, payload = struct.unpack("<QQ", sys.stdin.buffer.read(16))
    return json.loads(sys.stdin.buffer.read(text & ~(1 << 63))), sys.stdin.buffer.read(payload)

def send(message, payload=b"", flag=0):
    text = json.dumps(message).encode()
    sys.stdout.buffer.write(struct.pack("<QQ", len(text) | flag, len(payload)) + text)
    sys.stdout.buffer.write(payload)
    sys.stdout.buffer.flush()

send({"host": receive()[0], "variables": dict(os.environ)})
while True:
    message, payload = receive()
    if message["type"] == "exit":
        sys.exit("the last words")
    if message["type"] == "find":
        send(message, flag=1 << 63)
        message = receive()[0]
    send(message, payload)
"""


class TwoPCs(test_cluster.Cluster):
    """den has the client and its files. attic has a file of the same name, and accepts the client's jobs."""

    def start(self):
        self.address = f"127.0.0.1:{free_port()}"
        self.etcd = f"127.0.0.1:{free_port()}"
        self.data = os.path.join(self.dir, "coordinator")
        self.coordinate()
        jobs = {
            "DISTORCH_AGENT_DIRECT_JOBS_COMMAND": json.dumps([sys.executable, "-c", CHILD]),
            "DISTORCH_AGENT_DIRECT_JOBS_CLIENTS": "tests",
        }
        for value, (name, variables) in enumerate((("den", {}), ("attic", jobs))):
            os.mkdir(os.path.join(self.dir, name + "-models"))
            self.write_file(name, value + 1)
            token = os.path.join(self.dir, name + ".token")
            with open(token, "w") as file:
                file.write(self.tell("token", "create"))
            flags = {
                "--data-dir": os.path.join(self.dir, name),
                "--listen": f"127.0.0.1:{free_port()}",
                "--name": name,
                "--join-file": token,
                "--models": os.path.join(self.dir, name + "-models"),
                "--memory": "1GB",
            }
            with mock.patch.dict(os.environ, variables, DISTORCH_TEST_RATES="fixed", DISTORCH_AGENT_ENGINE="native"):
                self.run(name, "agent", *(word for flag in flags.items() for word in flag))
        self.line = self.tell("token", "create", "--client", "tests").strip()

    def write_file(self, node, value):
        path = os.path.join(self.dir, node + "-models", "vae.safetensors")
        with open(path, "wb") as file:
            file.write(wire.pack({"weight": torch.full((1000,), float(value))}))
        return path


def read_bytes(path):
    with open(path, "rb") as file:
        return file.read()


class Edges(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = TwoPCs()
        cls.addClassCleanup(cls.cluster.close)
        cls.client = client.Client(connection.parse(cls.cluster.line, "the test"))
        cls.addClassCleanup(cls.client.close)
        cls.client.send("PUT", "/v1/client/machine", {"nodes": ["den"]})

    def open(self):
        stream = guest.open_stream(self.client, "attic", "cpu")
        self.addCleanup(stream.close)
        return stream, channel.receive(stream.reader)[0]

    def provide(self, path):
        deadline = time.monotonic() + 60
        while not (provision := guest.provide_files(self.client, "attic", [path, path])).is_ready:
            self.assertLess(time.monotonic(), deadline, "the file has not arrived")
            time.sleep(0.05)
        return provision.digests[path]

    def test_large_frames_pass_in_both_directions_at_once(self):
        stream, greeting = self.open()
        self.assertLessEqual(process.VARIABLES.items(), greeting["variables"].items())
        payloads = [os.urandom(1 << 20) * 24 for _ in range(4)]
        with ThreadPoolExecutor(1) as writer:
            for payload in payloads:
                writer.submit(channel.send, stream.writer, {"type": "echo"}, payload)
            writer.submit(channel.send, stream.writer, {"type": "exit"})
            for payload in payloads:
                self.assertTrue(channel.receive(stream.reader) == ({"type": "echo"}, payload))
        length, _ = struct.unpack("<QQ", stream.reader.read(16))
        closed = json.loads(stream.reader.read(length ^ CONTROL_BIT))
        self.assertEqual((closed["code"], closed["exit_code"], "last words" in str(closed)), ("exited", 1, False))
        self.assertEqual(stream.reader.read(1), b"")

    def test_close_unblocks_the_reader_and_fails_the_writer(self):
        stream, _ = self.open()
        results = []
        reader = threading.Thread(target=lambda: results.append(stream.reader.read(1)))
        reader.start()
        stream.close()
        reader.join(60)
        self.assertEqual(results, [b""])
        self.assertRaises(OSError, stream.writer.write, b"x")

    def test_the_child_gets_the_present_content_of_the_clients_file(self):
        stream, _ = self.open()
        for value in (3, 4):
            path = self.cluster.write_file("den", value)
            digest = self.provide(path)
            channel.send(stream.writer, {"type": "find", "digests": [digest]})
            self.assertEqual(read_bytes(channel.receive(stream.reader)[0]["paths"][digest]), read_bytes(path))

    def test_refusals_have_codes(self):
        unlisted = os.path.join(self.cluster.dir, "den.token")
        for code, reason, call in (
            ("no_comfyui", None, lambda: guest.open_stream(self.client, "den", "cpu")),
            ("not_found", None, lambda: guest.open_stream(self.client, "attic", "cuda:7")),
            ("file_unavailable", "not_listed", lambda: guest.provide_files(self.client, "attic", [unlisted])),
            ("file_unavailable", "unreadable", lambda: guest.provide_files(self.client, "attic", [unlisted + "x"])),
        ):
            with self.subTest(code), self.assertRaises(ClusterError) as raised:
                call()
            self.assertEqual((raised.exception.code, raised.exception.details.get("reason")), (code, reason))

    def test_a_digest_of_another_version_is_refused(self):
        path = self.cluster.write_file("den", 5)
        answer = {"ready": True, "files": [{"digest": "d", "bytes": os.path.getsize(path), "modified_ns": 1}]}
        with self.assertRaises(ClusterError) as raised:
            guest.provide_files(mock.Mock(send=lambda *_: answer), "attic", [path])
        self.assertEqual(raised.exception.details["reason"], "differs")
