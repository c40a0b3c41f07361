# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Remove from this PC leaves none of the pack's files in ComfyUI's user directory."""

import pathlib
import re
import unittest

from comfyui.setup import marker

PACK = pathlib.Path(__file__).parents[2]


class Removal(unittest.TestCase):
    def test_every_json_file_of_the_pack_is_deleted(self):
        sources = [path for path in PACK.rglob("*.py") if "tests" not in path.relative_to(PACK).parts]
        texts = (path.read_text(encoding="utf-8") for path in sources)
        pattern = r'FILE = (?:JsonFile\()?"(distorch-[\w-]+\.json)"'
        names = {name for text in texts for name in re.findall(pattern, text)}
        self.assertEqual(names | {"distorch-versions.json"}, {marker.FILE, *marker.RESULT_FILES})
