// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/agent/catalog"
)

func TestBackgroundWorkWaitsForReadsOfWeights(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		writeSparseModel(t, dir, "model", minCountedReadBytes)
		m, err := New(t.Context(), Config{Folders: catalog.Folders{Dirs: []string{dir}}, Log: slog.New(slog.DiscardHandler)})
		if err != nil {
			t.Fatal(err)
		}
		expectWait := func(after string, want time.Duration) {
			t.Helper()
			began := time.Now()
			if err := m.AwaitIdleDisk(t.Context()); err != nil || time.Since(began) != want {
				t.Errorf("after %s, the wait took %v, want %v: %v", after, time.Since(began), want, err)
			}
		}
		s, err := m.Open(t.Context(), Ref{ID: m.Listing().Entries[0].Record.Id})
		if err != nil {
			t.Fatal(err)
		}
		defer s.Close(nil)
		streamed, err := s.File.Reopen()
		if err != nil {
			t.Fatal(err)
		}
		defer streamed.Close()
		expectWait("the header", 0)
		if err := streamed.ReadAt(make([]byte, minCountedReadBytes), streamed.Tensors()[0], 0); err != nil {
			t.Fatal(err)
		}
		expectWait("an offloaded block", maxReadGap)
		time.AfterFunc(time.Second+maxReadGap/2, m.reads.begin())
		expectWait("a slow read", time.Second+2*maxReadGap)
		time.AfterFunc(time.Second+maxReadGap/2, m.PauseHashing())
		expectWait("a calibration", time.Second+maxReadGap)
		m.NoteClientLoad()
		expectWait("the report of a client's load", clientLoadTimeout)
	})
}
