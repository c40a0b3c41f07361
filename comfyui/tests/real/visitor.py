# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A clone of the repository in a ComfyUI without any setup: the demo, the terminal's code, and bad bodies."""

import http.client
import json
import pathlib
import re
import shutil
import unittest
import urllib.parse

import numpy
import process_tree
import psutil
from frames import WebSocket
from PIL import Image
from server import ComfyUI

PACK = pathlib.Path(__file__).resolve().parents[2]
VISITOR = {"X-Forwarded-For": "192.0.2.7"}
# As ComfyUI-Manager does, it copies both streams to a file. This file is one that /userdata serves.
LOG_COPIER = """
import os, sys, folder_paths
NODE_CLASS_MAPPINGS = {}
folder = os.path.join(folder_paths.get_user_directory(), "default")
os.makedirs(folder, exist_ok=True)
log = open(os.path.join(folder, "copy.log"), "a", buffering=1)
for stream in (sys.stdout, sys.stderr):
    stream.write = lambda text, write=stream.write: (log.write(text), write(text))[0]
"""


class Visitor(unittest.TestCase):
    options = None  # the command's arguments
    world = None

    @classmethod
    def setUpClass(cls):
        folder = cls.world.folder / "visitor"
        cls.clone = folder / "clone"
        cls.home = folder / "home"
        cls.clone.mkdir(parents=True)
        cls.home.mkdir()
        for name in ("__init__.py", "go.mod"):
            shutil.copy(PACK.parent / name, cls.clone)
        for name in ("comfyui", "demo"):
            (cls.clone / name).symlink_to(PACK.parent / name)
        (folder / "log_copier.py").write_text(LOG_COPIER, encoding="utf-8")
        packs = {"distorch": cls.clone, "log_copier.py": folder / "log_copier.py"}
        variables = {"HOME": str(cls.home), "XDG_DATA_HOME": "", "PATH": str(cls.home / "bin")}
        cls.comfy = ComfyUI(cls.world.python, cls.world.checkout, folder / "ComfyUI", packs, variables, [])
        cls.addClassCleanup(cls.comfy.stop)
        cls.comfy.wait()

    def send(self, method, path, body=None, headers=VISITOR):
        """Returns the status and the text of the answer."""
        client = http.client.HTTPConnection("127.0.0.1", self.comfy.port, timeout=60)
        try:
            client.request(method, path, body, {"Content-Type": "application/json", **headers})
            answer = client.getresponse()
            return answer.status, answer.read().decode(errors="replace")
        finally:
            client.close()

    def click(self, action, value=""):
        return self.send("POST", "/distorch/owner", json.dumps({"id": action, "value": value}))

    def run_demo(self, seed):
        prompt = json.loads((PACK / "example_workflows/api/distorch_demo.json").read_text(encoding="utf-8"))
        prompt["6"]["inputs"]["seed"] = seed
        run = self.comfy.run(prompt)
        if not self.world.stock:
            self.assertIn("update ComfyUI", run.error["exception_message"])
            return
        self.assertEqual(run.status, "success", run.error)
        image = Image.open(self.comfy.base / "output" / run.outputs["8"]["images"][0]["filename"]).convert("RGB")
        channels = numpy.asarray(image).argmax(-1).ravel().tolist()
        self.assertGreater(channels.count(2), len(channels) / 3, "the background is not blue")
        self.assertGreater(channels.count(0), len(channels) / 10, "there is no large red shape")

    def test_demo_runs_before_any_setup(self):
        self.run_demo(0)
        (self.clone / "demo").unlink()  # The archive has no such folder, so its program supplies the model.
        (self.home / "bin").mkdir()
        (self.home / "bin" / "distorch").symlink_to(self.options.distorch)
        self.run_demo(1)
        self.assertEqual(self.comfy.get("/distorch/setup")["screen"]["state"], "new")
        self.assertEqual([path.name for path in self.home.rglob("*distorch*")], ["distorch"])
        process = psutil.Process(self.comfy.process.popen.pid)
        listeners = [tuple(entry.laddr) for entry in process.net_connections() if not entry.raddr]
        self.assertEqual((listeners, process_tree.list_children(process.pid)), ([("127.0.0.1", self.comfy.port)], []))

    def test_no_route_shows_the_code(self):
        socket = WebSocket("127.0.0.1", self.comfy.port, "/ws?clientId=visitor")
        self.addCleanup(socket.close)
        socket.socket.settimeout(60)
        messages = [socket.receive()]
        self.send("PATCH", "/internal/logs/subscribe", json.dumps({"clientId": "visitor", "enabled": True}))
        self.assertEqual(self.send("GET", "/distorch/setup")[0], 403)
        answers = [self.click("show-code"), self.click("enter-code", "wrong")]
        code = re.search(r"this PC is (\w{4})-(\w{4})", self.comfy.process.log.read_text(encoding="utf-8"))
        self.assertEqual(answers[1], (403, "That code is wrong. Attempts left: 4."))

        marker = "LaterLogLine"  # ComfyUI logs the unknown class, which shows that each source is really read.
        self.send("POST", "/prompt", json.dumps({"prompt": {"1": {"class_type": marker, "inputs": {}}}}))
        while marker not in messages[-1]:
            messages.append(str(socket.receive()))
        logs = [self.send("GET", path)[1] for path in ("/internal/logs", "/internal/logs/raw", "/userdata/copy.log")]
        self.assertTrue(all(marker in log for log in logs))
        files = json.loads(self.send("GET", "/userdata?dir=.&recurse=true")[1])
        paths = [f"/userdata/{urllib.parse.quote(name, safe='')}" for name in files]
        answers += [self.send("GET", path) for path in (*paths, *list_routes(), "/history", "/settings")]
        self.assertEqual(self.send("GET", "/distorch/report")[0], 200)
        self.assertNotRegex(str([messages, logs, answers]), f"{code[1]}-?{code[2]}")

        token = json.loads(self.click("enter-code", code[1] + code[2])[1])["token"]
        self.assertEqual(
            self.send("GET", "/api/distorch/setup", headers={**VISITOR, "X-Distorch-Owner": token})[0], 200
        )
        self.assertIn("works only once", self.click("enter-code", code[1] + code[2])[1])

    def test_every_route_refuses_bad_bodies(self):
        deep = ("[" * 100_000, '{"prompt":' * 500 + "1" + "}" * 500)
        wrong = ("", "null", "[]", b"\xff", '{"prompt": 5}', '{"prompt": {"1": []}}', '{"pc": [], "action": {}}')
        wrong += ('{"prompt": {}, "state_bits": 1e999}', '{"id": "\\ud800"}')
        oversized = b" " * (101 << 20)
        self.assertGreater(len(list_routes()), 10)
        for path in list_routes():
            for method, prefix in (("GET", ""), ("POST", "/api")):
                with self.subTest(f"{method} {path}"):
                    self.assertEqual([self.send(method, prefix + path, body, {})[0] for body in deep], [400, 400])
            with self.subTest(path):
                self.assertEqual(self.send("POST", path, oversized, {})[0], 413)
                self.assertEqual(self.send("POST", path, "{}", {"Content-Type": "text/plain; charset=none"})[0], 400)
                for body in wrong:
                    self.assertNotEqual(self.send("POST", path, body, {})[0], 500, body)
        self.assertNotIn("Error handling request", self.comfy.process.log.read_text(encoding="utf-8"))


def list_routes():
    """Returns the paths of the pack's table of routes, so that a new route is tested without a change here."""
    source = (PACK / "setup/route_table.py").read_text(encoding="utf-8")
    return sorted(set(re.findall(r'"[A-Z]+ (/distorch/[\w/-]+)"', source)))
