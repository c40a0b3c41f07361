// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package localpage

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/cmd/internal/setup/screen"
)

func startServer(t *testing.T, act Act) *Server {
	s, err := Start(t.Context(), act)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.Close)
	return s
}

// post sends a request as the page does, after applying change to it.
func post(s *Server, path, bearer, body string, change func(*http.Request)) (*httptest.ResponseRecorder, reply) {
	r := httptest.NewRequest(http.MethodPost, s.url+path, strings.NewReader(body))
	r.RemoteAddr = "127.0.0.1:50000"
	r.Header.Set("Origin", "http://"+r.Host)
	r.Header.Set("Authorization", "Bearer "+bearer)
	if change != nil {
		change(r)
	}
	w := httptest.NewRecorder()
	s.http.Handler.ServeHTTP(w, r)
	var out reply
	json.Unmarshal(w.Body.Bytes(), &out)
	return w, out
}

func TestLinkWorksOnce(t *testing.T) {
	s := startServer(t, func(_ context.Context, id, value string) (screen.Screen, error) {
		return screen.Screen{Title: id + " " + value}, errors.New("no answer")
	})
	_, code, _ := strings.Cut(s.NewLink(), "#")
	_, session := post(s, "session", code, "", nil)
	w, got := post(s, "action", session.Token, `{"id": "connect", "value": "den"}`, nil)
	if got.Screen == nil || got.Screen.Title != "connect den" || got.Error != "no answer" {
		t.Errorf("action: %s", w.Body)
	}
	expired := s.access.createCode(time.Now().Add(-linkLifetime))
	for name, code := range map[string]string{"used": code, "expired": expired, "empty": ""} {
		if w, _ := post(s, "session", code, "", nil); w.Code != http.StatusUnauthorized {
			t.Errorf("%s code: status %d", name, w.Code)
		}
	}
}

func TestRefusals(t *testing.T) {
	s := startServer(t, func(context.Context, string, string) (screen.Screen, error) {
		t.Error("a refused request reached the manager")
		return screen.Screen{}, nil
	})
	header := func(name, value string) func(*http.Request) {
		return func(r *http.Request) { r.Header.Set(name, value) }
	}
	for i, tc := range []struct {
		body   string
		change func(*http.Request)
		status int
		text   string
	}{
		{"{}", func(r *http.Request) { r.RemoteAddr = "192.0.2.1:50000" }, 403, "another PC"},
		{"{}", func(r *http.Request) { r.Host = "example.test" }, 403, "another host name"},
		{"{}", header("Origin", "http://127.0.0.1:8188"), 403, "another web page"},
		{"{}", header("Origin", "null"), 403, "another web page"},
		{"{}", header("Sec-Fetch-Site", "same-site"), 403, "another web page"},
		{"{}", header("Forwarded", ""), 403, "proxy"},
		{"{}", header("X-Forwarded-For", "127.0.0.1"), 403, "proxy"},
		{"{}", header("X-Real-IP", "127.0.0.1"), 403, "proxy"},
		{"{}", header("Via", "1.1 proxy"), 403, "proxy"},
		{"{}", header("Authorization", ""), 401, "works once"},
		{"{}", header("Authorization", "Bearer "+s.access.createCode(time.Now())), 401, "works once"},
		{`{"id": "a", "path": "b"}`, nil, 400, "only an id"},
		{`{"value": "` + strings.Repeat("a", maxRequestBytes) + `"}`, nil, 400, "4 KiB"},
	} {
		if w, _ := post(s, "action", s.access.token, tc.body, tc.change); w.Code != tc.status || !strings.Contains(w.Body.String(), tc.text) {
			t.Errorf("case %d: got %d %s, want %d %s", i, w.Code, w.Body, tc.status, tc.text)
		}
	}
}

func TestFilesAreServedOnLoopback(t *testing.T) {
	s := startServer(t, nil)
	if !strings.HasPrefix(s.NewLink(), "http://127.0.0.1:") {
		t.Fatalf("the page listens at %s", s.url)
	}
	for path, want := range map[string]string{"": "setup.js", "setup.js": "SetupPage", "setup.css": ".setup", "page.css": ".card"} {
		response, err := http.Get(s.url + path)
		if err != nil {
			t.Fatal(err)
		}
		body, _ := io.ReadAll(response.Body)
		response.Body.Close()
		if !strings.Contains(string(body), want) || !strings.Contains(response.Header.Get("Content-Security-Policy"), "frame-ancestors 'none'") {
			t.Errorf("/%s: %s, %v", path, response.Status, response.Header)
		}
	}
}
