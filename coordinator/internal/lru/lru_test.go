// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package lru

import "testing"

func TestEvictsTheLeastRecentlyUsed(t *testing.T) {
	type step struct {
		key   string
		bytes int // 0: Get instead of Add
	}
	for _, tc := range []struct {
		name                 string
		maxEntries, maxBytes int
		steps                []step
		want                 string
	}{
		{"by count", 2, 100, []step{{"a", 1}, {"b", 1}, {"a", 0}, {"c", 1}}, "ac"},
		{"by bytes", 0, 10, []step{{"a", 5}, {"b", 5}, {"a", 0}, {"c", 5}}, "ac"},
		{"eviction by count frees bytes", 2, 10, []step{{"a", 5}, {"b", 5}, {"c", 5}}, "bc"},
		{"a replaced value counts once", 0, 10, []step{{"a", 5}, {"b", 5}, {"b", 5}}, "ab"},
		{"an oversized value stays alone", 0, 10, []step{{"a", 1}, {"b", 1}, {"c", 11}}, "c"},
	} {
		c := New[string, string](tc.maxEntries, tc.maxBytes)
		for _, s := range tc.steps {
			if s.bytes == 0 {
				c.Get(s.key)
			} else {
				c.Add(s.key, s.key, s.bytes)
			}
		}
		got := ""
		for _, key := range []string{"a", "b", "c"} {
			if value, ok := c.Get(key); ok {
				got += value
			}
		}
		if got != tc.want {
			t.Errorf("%s: the cache has %q, want %q", tc.name, got, tc.want)
		}
	}
}
