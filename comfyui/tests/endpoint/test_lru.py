# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The pack's bounded cache."""

import unittest

from comfyui.lru import LRU


class Eviction(unittest.TestCase):
    def test_only_an_assignment_and_use_protect_an_entry(self):
        cache = LRU(3)
        cache.update(a=1, b=2, c=3)
        cache["a"] = 4
        self.assertEqual((cache.use("b"), cache.use("absent"), cache.get("c"), cache["c"]), (2, None, 3, 3))
        cache["d"] = 5
        self.assertEqual(list(cache.items()), [("a", 4), ("b", 2), ("d", 5)])

    def test_a_large_value_evicts_several(self):
        cache = LRU(max_bytes=4, count_bytes=len)
        cache.update(a=b"1", b=b"1", c=b"1", d=b"123")
        self.assertEqual(list(cache), ["c", "d"])
        cache["e"] = b"12345"
        self.assertEqual(cache, {})

    def test_a_removal_keeps_the_order(self):
        cache = LRU(3)
        cache.update(a=1, b=2, c=3)
        cache.remove_if(lambda key, value: (key, value) == ("b", 2))
        self.assertEqual(list(cache), ["a", "c"])
