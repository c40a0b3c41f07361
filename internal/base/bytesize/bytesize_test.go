// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package bytesize

import "testing"

func TestFormats(t *testing.T) {
	for _, c := range [][2]string{
		{Decimal(999, 999.95, Exa), "999 B"},
		{Decimal(-23_840_000_000, 999.95, Exa), "-23.8 GB"},
		{Decimal(999_960_000, 999.95, Exa), "1.0 GB"},
		{Decimal(999_960_000, 1000, Giga), "1000.0 MB"},
		{Decimal(1.2e12, 1000, Giga), "1200.0 GB"},
		{Decimal(9e18, 999.95, Exa), "9.0 EB"},
		{Binary(0), "0 B"},
		{Binary(1000), "1000 B"},
		{Binary(1024), "1 KiB"},
		{Binary(-3 << 29), "-1.5 GiB"},
		{Binary(1 << 50), "1024 TiB"},
		{Exact(0, true), "0B"},
		{Exact(1001, true), "1001B"},
		{Exact(6e9, true), "6GB"},
		{Exact(128_000, true), "125KiB"},
		{Exact(128_000, false), "128kB"},
	} {
		if c[0] != c[1] {
			t.Errorf("got %s, want %s", c[0], c[1])
		}
	}
}

func TestParse(t *testing.T) {
	for text, want := range map[string]uint64{"7": 7, "7b": 7, "6G": 6e9, " 6 gb ": 6e9, "1.5Gi": 3 << 29, "2TiB": 2 << 40, "1,5kB": 1500} {
		if got, err := Parse(text); err != nil || got != want {
			t.Errorf("%q: got %d, %v, want %d", text, got, err, want)
		}
	}
	for _, text := range []string{"", "GB", "1PB", "1iB", "-1GB", "50%", "NaN", "1e30"} {
		if got, err := Parse(text); err == nil {
			t.Errorf("%q: got %d, want an error", text, got)
		}
	}
}

func TestMemory(t *testing.T) {
	for n, want := range map[int64]string{0: "0 MiB", 300_000: "0.29 MiB", 9e6: "8.6 MiB", 10<<20 - 1: "10 MiB", 512 << 20: "512 MiB", 25e9: "23.3 GiB"} {
		if got := Memory(n); got != want {
			t.Errorf("%d bytes: %q, want %q", n, got, want)
		}
	}
}
