// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package fileversion

import (
	"reflect"
	"testing"
)

func TestDiffers(t *testing.T) {
	for _, c := range []struct {
		name, before, now string
		want              bool
	}{
		{"nothing known", "", "m,m:a:1:x", false},
		{"untouched", "m,m:a:1:", "m,m:a:1:x", false},
		{"another id", "m,m:a:1:x", "n,n:a:2:", true},
		{"second model of a pair", "m+n", "m+o", true},
		{"written to, not hashed yet", "m,m:a:1:x", "m,m:a:2:", true},
		{"written to before it was hashed", "m,m:a:1:", "m,m:a:2:x", true},
		{"touched", "m,m:a:1:x", "m,m:a:2:x", false},
		{"other bytes", "m,m:a:1:x,m:b:5:x", "m,m:a:2:y,m:b:5:x", true},
		{"a node leaves", "m,m:a:1:x,m:b:5:x", "m,m:b:5:", false},
		{"a node with a damaged file joins", "m,m:a:1:x", "m,m:a:1:x,m:b:5:y", false},
		{"the original of a copy changed", "m,m:b::x", "m,m:a:2:y", true},
		{"the original of a copy is the same", "m,m:b::x", "m,m:a:2:x", false},
		{"an older node reports nothing", "m,m:a::", "m,m:a:2:y", false},
	} {
		before, err := Parse(c.before)
		if err != nil {
			t.Fatal(err)
		}
		now, err := Parse(c.now)
		if got := before.Differs(now); err != nil || got != c.want {
			t.Errorf("%s: %v (%v), want %v", c.name, got, err, c.want)
		}
	}
}

func TestParse(t *testing.T) {
	v := New([]string{"0123456789abcdef0", "n"}, []File{{"n", "b", "", "y"}, {"0123456789abcdef0", "a", "1", ""}})
	if got, err := Parse(v.String()); err != nil || !reflect.DeepEqual(got, v) {
		t.Errorf("%v reads as %v, %v", v, got, err)
	}
	if _, err := Parse("m,m:a"); err == nil {
		t.Error("a file with two fields was accepted")
	}
}
