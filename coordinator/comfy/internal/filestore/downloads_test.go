// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package filestore

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

func TestResultsStayUntilTheyAreDownloaded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		announced := 0
		s := openedFiles(t, Config{Blobs: blobstore.NewMemory(), Limit: 10, OnSpace: func() { announced++ }})
		go s.TrackDownloads(t.Context())
		preview := file{Type: Temp, Name: "preview"}
		if err := s.Put(t.Context(), preview, "", "p", strings.NewReader("12345"), -1); err != nil {
			t.Fatal(err)
		}
		first, second := storedResult(t, s, "a", "12345"), storedResult(t, s, "b", "12345")
		if s.Has(preview) || s.CheckSpace() != nil {
			t.Fatalf("the preview has not made space: %v", s.CheckSpace())
		}
		storedResult(t, s, "c", "12345")
		requireFull := func(when string) {
			t.Helper()
			synctest.Wait()
			if err := s.CheckSpace(); !errors.Is(err, blobstore.ErrFull) || !strings.Contains(err.Error(), "no client has downloaded") || len(s.files) != 3 {
				t.Fatalf("%s: %d files, error %v", when, len(s.files), err)
			}
		}
		requireFull("without a download")
		_, err := s.Upload(t.Context(), &comfy.Upload{FileRef: file{Type: Input, Name: "cat"}, Content: strings.NewReader("cat")})
		if !errors.Is(err, blobstore.ErrFull) || !strings.Contains(err.Error(), "comfy.evict") {
			t.Errorf("an upload: %v", err)
		}
		s.NoteSent(second, 0, 2)
		s.NoteSent(second, 3, 5)
		requireFull("after a download with a gap")
		release := s.Hold(second)
		s.NoteSent(second, 2, 5)
		requireFull("while a prompt needs the downloaded file")
		release()
		time.Sleep(RetryInterval)
		synctest.Wait()
		if err := s.CheckSpace(); err != nil || announced != 1 || !s.Has(first) || s.Has(second) {
			t.Errorf("after the download: error %v, %d announcements, files %v", err, announced, s.files)
		}
	})
}

func TestDownloadsSurviveARestart(t *testing.T) {
	cfg := Config{Blobs: blobstore.NewMemory(), Limit: 100}
	s := openedFiles(t, cfg)
	awaited, downloaded, reused := storedResult(t, s, "a", "1"), storedResult(t, s, "b", "1"), storedResult(t, s, "c", "1")
	s.NoteSent(downloaded, 0, 1)
	s.NoteSent(reused, 0, 1)
	if !s.saveDownloads(t.Context()) {
		t.Fatal("the downloads were not saved")
	}
	ofEarlierRelease := file{Type: Output, Name: "old"}
	_, err := s.Retain(t.Context(), reused, "q")
	if err := errors.Join(err, blobstore.PutBytes(t.Context(), cfg.Blobs, s.key(ofEarlierRelease), []byte("1"))); err != nil {
		t.Fatal(err)
	}
	cfg.Limit = 1
	s = openedFiles(t, cfg)
	s.LoadIndex(t.Context())
	storedResult(t, s, "d", "1")
	for f, want := range map[file]bool{awaited: true, reused: true, downloaded: false, ofEarlierRelease: false} {
		if s.Has(f) != want {
			t.Errorf("%s is stored: %t, want %t", f.Name, !want, want)
		}
	}
}

func TestResultStaysUntilAllItsPromptsAbandonIt(t *testing.T) {
	cfg := Config{Blobs: blobstore.NewMemory(), Limit: 100}
	s := openedFiles(t, cfg)
	own, shared, reused := storedResult(t, s, "a", "1"), storedResult(t, s, "b", "1"), storedResult(t, s, "c", "1")
	s.NoteSent(reused, 0, 1)
	retain := func(f file) {
		if _, err := s.Retain(t.Context(), f, "q"); err != nil {
			t.Fatal(err)
		}
	}
	retain(shared)
	retain(reused)
	expectAfterRestart := func(want map[file]bool) {
		t.Helper()
		if !s.applyAbandonments(t.Context()) || !s.saveDownloads(t.Context()) {
			t.Fatal("the abandonments were not saved")
		}
		s = openedFiles(t, cfg)
		s.LoadIndex(t.Context())
		for f, isAwaited := range want {
			if record, err := s.readRecord(t.Context(), f); err != nil || record.AwaitsDownload != isAwaited {
				t.Errorf("%s: record %+v, error %v", f.Name, record, err)
			}
		}
	}
	s.AbandonResults("p", "p", "q")
	retain(shared) // a retry of q
	expectAfterRestart(map[file]bool{own: false, shared: true, reused: true})
	s.AbandonResults("q")
	expectAfterRestart(map[file]bool{shared: false, reused: false})
}
