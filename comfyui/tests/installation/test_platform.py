# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Behaviour of other systems: legacy code pages and missing socket options."""

import contextlib
import io
import socket
import sys
import unittest
from unittest import mock

from comfyui.cluster import client
from comfyui.comfy_internals.host import console


class Platform(unittest.TestCase):
    def test_a_name_outside_the_code_page_is_escaped(self) -> None:
        written = io.BytesIO()
        with (
            io.TextIOWrapper(written, encoding="cp1252", write_through=True) as stream,
            contextlib.redirect_stderr(stream),
        ):
            console.escape_unencodable_characters()
            stream.write("\u732b.safetensors")
            self.assertEqual(written.getvalue(), rb"\u732b.safetensors")

    def test_a_refused_socket_option_leaves_the_others_set(self) -> None:
        with socket.socket() as s, mock.patch.dict(client.LOST_AFTER, {sys.platform: (9999, 1)}):
            client.keep_alive(s)
            self.assertTrue(s.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))
