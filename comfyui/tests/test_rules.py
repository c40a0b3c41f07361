# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What the pack may import: the standard library without what Windows lacks, and what
every ComfyUI has installed.
"""

import ast
import sys
import unittest

import sources

INSTALLED = {"torch", "numpy", "PIL", "aiohttp", "blake3", "comfy", "comfy_execution", "execution", "filelock", "folder_paths", "nodes", "psutil", "spandrel"}
UNIX = {"fcntl", "grp", "posix", "pty", "pwd", "resource", "syslog", "termios", "tty"}
UNIX_CALLS = {
    "fork",
    "forkpty",
    "getuid",
    "geteuid",
    "kill",
    "killpg",
    "mkfifo",
    "setsid",
    "umask",
    "uname",
    "chmod",
    "chown",
}


class Imports(unittest.TestCase):
    def test_imports(self):
        found = set()
        for path in sources.list_files():
            with open(path, encoding="utf-8") as f:
                tree = ast.parse(f.read(), path)
            for node in ast.walk(tree):
                if isinstance(node, ast.Import):
                    found.update(n.name.partition(".")[0] for n in node.names)
                elif isinstance(node, ast.ImportFrom) and node.level == 0:
                    found.add(node.module.partition(".")[0])
                elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "os":
                    self.assertNotIn(node.attr, UNIX_CALLS, path)
        self.assertTrue({"torch", "http", "ssl"} <= found)
        self.assertEqual(found & UNIX, set())
        self.assertEqual(found - set(sys.stdlib_module_names) - INSTALLED, set())
