// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package records

import (
	"errors"
	"fmt"
	"testing"
	"testing/synctest"

	"github.com/google/go-cmp/cmp"
)

// TestWriterGroups checks that changes share the next transaction, in which the last write of a key wins.
func TestWriterGroups(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		commits, results := make(chan []Change, 1), make(chan error)
		w := NewWriter(func(c []Change) error { commits <- c; return <-results })
		first := w.Submit(Change{Key: "a"})
		<-commits
		second, third := w.Submit(Change{"b", []byte("1")}, Change{"c", []byte("2")}), w.Submit(Change{Key: "b"})
		results <- nil
		if d := cmp.Diff([]Change{{Key: "b"}, {"c", []byte("2")}}, <-commits); d != "" {
			t.Error(d)
		}
		results <- ErrFenced
		if first.Wait() != nil || !errors.Is(second.Wait(), ErrFenced) || !errors.Is(third.Wait(), ErrFenced) {
			t.Errorf("results: %v, %v, %v", first.Wait(), second.Wait(), third.Wait())
		}
	})
}

func TestWriterSplits(t *testing.T) {
	for valueBytes, want := range map[int][]int{1: {MaxChanges, 1}, MaxBytes / 600: {567, 434}} {
		var got []int
		changes := make([]Change, MaxChanges+1)
		for i := range changes {
			changes[i] = Change{fmt.Sprintf("%04d", i), make([]byte, valueBytes)}
		}
		err := NewWriter(func(c []Change) error { got = append(got, len(c)); return nil }).Submit(changes...).Wait()
		if d := cmp.Diff(want, got); d != "" || err != nil {
			t.Errorf("values of %d bytes: %v %s", valueBytes, err, d)
		}
	}
}
