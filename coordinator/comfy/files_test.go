// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestParseFileName(t *testing.T) {
	for value, want := range map[string]FileRef{
		"x.png":                {"x.png", "", "input"},
		"./job//x.png [temp]":  {"x.png", "job", "temp"},
		`a\b\..\x.png [input]`: {"x.png", "a", "input"},
		"1:1/CON.  [output]":   {"CON. ", "1:1", "output"},
		"../x.png":             {}, `a\..\..\x.png`: {}, "/x.png": {}, `C:\x.png`: {}, "job/": {}, " [input]": {},
	} {
		got, err := ParseFileName(value, "input")
		if isBad := want == (FileRef{}); isBad != errors.Is(err, ErrBadFile) || !isBad && got != want {
			t.Errorf("%q: %+v, %v; want %+v", value, got, err, want)
		}
	}
}

func TestUploadLimitDoesNotRaiseTheLimitOfBufferedBodies(t *testing.T) {
	s, base := serve(t, Config{Backend: newFake(t, 1, succeed), MaxUploadBytes: 1 << 30})
	if features := string(get(t, base+"/features")); !strings.Contains(features, "1073741824") {
		t.Errorf("/features: %s", features)
	}
	request := func(path string, size int64) *http.Request {
		const form = "--b\r\nContent-Disposition: form-data; name=\"image\"; filename=\"a.png\"\r\n\r\nx\r\n--b--\r\n"
		r, _ := http.NewRequestWithContext(t.Context(), http.MethodPost, path, strings.NewReader(form))
		r.Header.Set("Content-Type", "multipart/form-data; boundary=b")
		r.ContentLength = size
		return r
	}
	for _, c := range []struct {
		handler http.HandlerFunc
		size    int64
		want    int
	}{{s.uploadImage, 1 << 30, 200}, {s.uploadImage, 1<<30 + 1, 413}, {s.submit, maxBufferedBody + 1, 413}} {
		w := &discard{header: http.Header{}}
		if c.handler(w, request("/", c.size)); w.status != c.want {
			t.Errorf("a body of %d bytes: status %d, want %d", c.size, w.status, c.want)
		}
	}
}

// slowLocator finds every file after one second.
type slowLocator struct {
	Backend
	asked int
}

func (l *slowLocator) LocateFile(ctx context.Context, _ FileRef) bool {
	l.asked++
	select {
	case <-time.After(time.Second):
	case <-ctx.Done():
	}
	return true
}

func TestFileFinderBoundsItsQuestions(t *testing.T) {
	backend := &slowLocator{Backend: newFake(t, 1, succeed)}
	synctest.Test(t, func(t *testing.T) {
		finder, began := newFileFinder(backend), time.Now()
		for i := range 200 {
			if !finder.has(t.Context(), FileRef{Name: fmt.Sprint(i % 100), Type: "input"}) {
				t.Fatal("a worker's own file is not found")
			}
		}
		if waited := time.Since(began); waited != maxLocateTime || backend.asked != 100 {
			t.Errorf("%d questions in %v, want 100 in %v", backend.asked, waited, maxLocateTime)
		}
		if finder.has(context.WithValue(t.Context(), fileOwnerKey{}, "client/a"), FileRef{Name: "x.png", Type: "output"}) {
			t.Error("a token reaches a worker's results")
		}
	})
}
