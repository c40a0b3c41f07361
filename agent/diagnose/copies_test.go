// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package diagnose

import (
	"fmt"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

func TestCopies(t *testing.T) {
	two := func(b Copy) []Copy { return []Copy{{Node: "a", Path: "/m/x", Read: true}, b} }
	read, unread := Copy{Node: "b", Path: "/m/x", Read: true}, Copy{Node: "b", Path: "/m/x"}
	files := []File{
		{Name: "alike", Copies: two(read)},
		{Name: "alone", Copies: []Copy{unread}},
		{Name: "odd", Difference: "the copy on b differs", Copies: two(read)},
		{Name: "bad", Copies: two(Copy{Node: "b", Path: "/m/bad", Problem: "input/output error"})},
	}
	for i := range 3 {
		files = append(files, File{Name: fmt.Sprintf("new%d", i), Copies: two(unread)})
	}
	var got []string
	for _, f := range Copies(files) {
		if f.Check != CheckCopies || f.Severity != OK && f.Mend == "" {
			t.Errorf("%+v", f)
		}
		got = append(got, fmt.Sprintf("%s %s: %s", f.Severity, f.Subject, strings.Split(f.Text, ":")[0]))
	}
	want := []string{
		"warning : the copy on b differs",
		"broken b: /m/bad cannot be read completely",
		"note : the copies of bad, new0, new1 and 1 more are not compared yet",
		"ok : identical on all nodes that have them",
	}
	if d := cmp.Diff(want, got); d != "" {
		t.Error(d)
	}
	if none := Copies(nil); len(none) > 0 {
		t.Errorf("of no files: %v", none)
	}
}
