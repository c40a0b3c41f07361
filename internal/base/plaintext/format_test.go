// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plaintext

import (
	"strings"
	"testing"
)

func TestFormats(t *testing.T) {
	names := []string{"a", "b", "c"}
	for _, c := range [][2]string{
		{List(nil, 2), ""},
		{List(names, 3), "a, b, c"},
		{List(names, 2), "a, b, 1 more"},
		{ListAnd(names, 3), "a, b, c"},
		{ListAndFunc(names, 1, Quote), `"a" and 2 more`},
		{Count(1, "block"), "1 block"},
		{Count(0, "block"), "0 blocks"},
		{Quote("a\n"), `"a\n"`},
		{Quote(strings.Repeat("x", 121)), `"` + strings.Repeat("x", 120) + `…"`},
	} {
		if c[0] != c[1] {
			t.Errorf("got %s, want %s", c[0], c[1])
		}
	}
}

func TestTruncateKeepsCharactersWhole(t *testing.T) {
	for limit, want := range []string{"…", "a…", "a…", "aü…", "aü…", "aü…", "aü猫", "aü猫"} {
		if got := Truncate("aü猫", limit, "…"); got != want {
			t.Errorf("%d bytes: %q, want %q", limit, got, want)
		}
	}
}
