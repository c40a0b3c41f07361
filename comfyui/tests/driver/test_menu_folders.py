# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Which menus of a node class get the files that other PCs offer."""

import unittest
from typing import Any

import folder_paths

from comfyui.executor.driver import menu_folders


class Stack:
    @classmethod
    def INPUT_TYPES(cls) -> dict[str, Any]:
        loras = ["None", *folder_paths.get_filename_list("loras")]
        vae = ("COMBO", {"options": folder_paths.get_filename_list("vae")})
        required = {"first": (loras,), "lora_mode": (["simple"],), "seed": ("INT", {})}
        return {"required": required, "optional": {"v": vae}}


class Gallery:
    """Opens each listed file for its menu."""

    @classmethod
    def INPUT_TYPES(cls) -> dict[str, Any]:
        names = folder_paths.get_filename_list("loras")
        for name in names:
            folder_paths.get_full_path_or_raise("loras", name)
        return {"required": {"name": (names,)}}


class Folders(unittest.TestCase):
    def test_a_menu_is_recognised_by_the_folder_that_it_lists(self) -> None:
        before = folder_paths.get_filename_list("loras")
        found = menu_folders.find_all({"Stack": Stack, "Gallery": Gallery})
        self.assertEqual(found, {"Stack": {"first": "loras", "v": "vae"}})
        self.assertEqual(folder_paths.get_filename_list("loras"), before)
