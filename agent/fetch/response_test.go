// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package fetch

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

type roundTripFunc func(*http.Request) *http.Response

func (f roundTripFunc) RoundTrip(r *http.Request) (*http.Response, error) { return f(r), nil }

func TestTokenStaysOnTheFirstHost(t *testing.T) {
	t.Parallel()
	for target, want := range map[string]string{
		"https://hub.test/b": "secret", "https://files.hub.test/b": "", "https://hub.test:8443/b": "", "http://hub.test/b": "",
	} {
		client, got := downloadClient(), "no request"
		client.Transport = roundTripFunc(func(r *http.Request) *http.Response {
			if r.URL.Path == "/a" {
				return &http.Response{StatusCode: http.StatusTemporaryRedirect, Header: http.Header{"Location": {target}}, Body: http.NoBody}
			}
			got = r.Header.Get("Authorization")
			return &http.Response{StatusCode: http.StatusOK, Body: http.NoBody}
		})
		req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "https://hub.test/a", http.NoBody)
		if err != nil {
			t.Fatal(err)
		}
		req.Header.Set("Authorization", "secret")
		resp, err := client.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		if err := resp.Body.Close(); err != nil || got != want {
			t.Errorf("%s got the token %q, want %q: %v", target, got, want, err)
		}
	}
}

func TestRedirectWithoutTLSIsNotFollowed(t *testing.T) {
	t.Parallel()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/first" {
			t.Error("the redirect was followed")
			return
		}
		http.Redirect(w, r, "/second", http.StatusFound)
	}))
	defer server.Close()
	if _, err := Open(t.Context(), server.URL+"/first", AllHosts); err == nil || !strings.Contains(err.Error(), "without https") {
		t.Errorf("got %v", err)
	}
}

func TestLoginPageKeepsThePartialFile(t *testing.T) {
	t.Parallel()
	content := bytes.Repeat([]byte("GGUF\x03\x00\x00\x00"), 1000)
	var loggedIn atomic.Bool
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "text/html; charset=utf-8") // also for the model
		if !loggedIn.Load() {
			_, _ = io.WriteString(w, "<html>log in</html>")
			return
		}
		http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(content))
	}))
	defer server.Close()
	dir, m := t.TempDir(), Model{URL: server.URL + "/m.gguf", Digest: sum(content), Name: "m.gguf"}
	part := filepath.Join(dir, m.Name+partEnding)
	if err := os.WriteFile(part, content[:4000], 0o600); err != nil {
		t.Fatal(err)
	}
	_, err := Fetch(t.Context(), dir, m, nil)
	if _, final := errors.AsType[*RefusedError](err); final || err == nil || !strings.Contains(err.Error(), "web page") {
		t.Errorf("a login page: %v", err)
	}
	if kept, err := os.ReadFile(part); err != nil || len(kept) != 4000 {
		t.Errorf("%d bytes were kept: %v", len(kept), err)
	}
	loggedIn.Store(true)
	if came, err := Fetch(t.Context(), dir, m, nil); err != nil || !came {
		t.Errorf("after the login: %v, %v", came, err)
	}
}

func TestRetryAfter(t *testing.T) {
	t.Parallel()
	now := time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	for header, want := range map[string]time.Duration{
		"": 0, "soon": 0, "-5": 0, "90": 90 * time.Second, "999999999": maxRetryAfter,
		"Fri, 02 Jan 2026 03:06:05 GMT": 2 * time.Minute, "Fri, 02 Jan 2026 03:00:00 GMT": 0,
	} {
		var got time.Duration
		if e, ok := errors.AsType[*retryAfterError](withRetryAfter(io.EOF, header, now)); ok {
			got = e.until.Sub(now)
		}
		if got != want {
			t.Errorf("%q: waits %v, want %v", header, got, want)
		}
	}
}

func TestFollowerWaitsForRetryAfter(t *testing.T) {
	t.Parallel()
	var requests atomic.Int32
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		requests.Add(1)
		w.Header().Set("Retry-After", "3000")
		w.WriteHeader(http.StatusTooManyRequests)
	}))
	defer server.Close()
	f := &Follower{List: filepath.Join(t.TempDir(), "list.yaml"), Dir: t.TempDir(), Log: slog.New(slog.DiscardHandler), refused: map[Model]refusal{}}
	if err := os.WriteFile(f.List, fmt.Appendf(nil, "models:\n- url: %s/m.gguf\n  digest: %s\n", server.URL, sum(nil)), 0o600); err != nil {
		t.Fatal(err)
	}
	round := func(want int32) {
		t.Helper()
		if err := f.round(t.Context()); err == nil || !strings.Contains(err.Error(), "no request before") || requests.Load() != want {
			t.Fatalf("%d requests, want %d: %v", requests.Load(), want, err)
		}
	}
	round(1)
	round(1)
	for m, r := range f.refused {
		r.until = time.Unix(1, 0)
		f.refused[m] = r
	}
	round(2)
}
