# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The pack connects to its cluster directly, whatever proxy the environment names."""

import os
import socket
from unittest import mock

from case import Connected


class Proxy(Connected):
    def test_environment_is_ignored(self) -> None:
        with socket.socket() as proxy:  # bound and not listening: it refuses every connection
            proxy.bind(("127.0.0.1", 0))
            url = f"http://127.0.0.1:{proxy.getsockname()[1]}"
            variables = {"http_proxy": url, "https_proxy": url, "all_proxy": url, "no_proxy": ""}
            with mock.patch.dict(os.environ, {**variables, **{k.upper(): v for k, v in variables.items()}}):
                self.assertEqual(self.cluster.deployment("there")["name"], "there")
