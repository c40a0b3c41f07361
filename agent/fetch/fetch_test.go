// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package fetch

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

func sum(b []byte) string { return fmt.Sprintf("sha256:%x", sha256.Sum256(b)) }

// TestFetch: a file that breaks off goes on where it ended, comes once, and has its name
// only when it is right.
func TestFetch(t *testing.T) {
	t.Parallel()
	content := bytes.Repeat([]byte("weights "), 40_000)
	var asked atomic.Pointer[[]string]
	asked.Store(&[]string{})
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		all := append(slices.Clone(*asked.Load()), r.Header.Get("Range"))
		asked.Store(&all)
		if r.Header.Get("Authorization") != "Bearer secret" {
			w.WriteHeader(http.StatusUnauthorized)
			return
		}
		if len(all) == 2 { // half of it
			w.Header().Set("Content-Length", fmt.Sprint(len(content)))
			_, _ = w.Write(content[:len(content)/2])
			panic(http.ErrAbortHandler)
		}
		http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(content))
	}))
	defer server.Close()
	dir := t.TempDir()
	token := filepath.Join(dir, "token")
	m := Model{URL: server.URL + "/m.safetensors?signed=hidden", Digest: sum(content), Name: "m.safetensors"}
	file := filepath.Join(dir, m.Name)

	_, err := Fetch(t.Context(), dir, m, nil)
	if err == nil || !strings.Contains(err.Error(), "access token is missing") || strings.Contains(err.Error(), "hidden") {
		t.Errorf("without a token: %v", err)
	}
	if err := os.WriteFile(token, []byte("secret\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	m.TokenFile = token
	if _, err = Fetch(t.Context(), dir, m, nil); err == nil || !strings.Contains(err.Error(), "/m.safetensors was interrupted") {
		t.Errorf("half of it: %v", err)
	}
	n, about, ok := Noted(file + noteEnding)
	if !ok || about != file || n.Total != int64(len(content)) || !strings.Contains(n.Error(), "not fetched: "+server.URL) || exists(file) {
		t.Errorf("half of it is noted as %v of %s", n, about)
	}
	if came, err := Fetch(t.Context(), dir, m, nil); err != nil || !came {
		t.Fatalf("the rest: %v, %v", came, err)
	}
	if got, err := os.ReadFile(file); err != nil || !bytes.Equal(got, content) {
		t.Errorf("the file has %d bytes: %v", len(got), err)
	}
	if came, err := Fetch(t.Context(), dir, m, nil); err != nil || came {
		t.Errorf("again: %v, %v", came, err)
	}
	ranges := *asked.Load()
	if len(ranges) != 4 || !strings.HasPrefix(ranges[3], "bytes=") || ranges[3] == "bytes=0-" || ranges[2] != ranges[3] {
		t.Errorf("asked for %q", ranges)
	}
	if _, _, ok := Noted(file + noteEnding); ok {
		t.Error("the note stays")
	}
}

// TestPartReadLate: what is there of a file is read when the server has answered, and not
// while it refuses.
func TestPartReadLate(t *testing.T) {
	t.Parallel()
	content := bytes.Repeat([]byte("weights "), 9000)
	half := content[:len(content)/2]
	dir := t.TempDir()
	part := filepath.Join(dir, "m.gguf"+partEnding)
	write := func(b []byte) {
		if err := os.WriteFile(part, b, 0o600); err != nil {
			t.Error(err)
		}
	}
	var asked atomic.Int32
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch asked.Add(1) {
		case 1:
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		case 2:
			write(half) // whoever has read the part has read something else
		}
		http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(content))
	}))
	defer server.Close()
	m := Model{URL: server.URL + "/m.gguf", Digest: sum(content), Name: "m.gguf"}

	write(content) // all of it: it would be done if it were read
	if came, err := Fetch(t.Context(), dir, m, nil); came || err == nil || !strings.Contains(err.Error(), "503") {
		t.Errorf("while the server refuses: %v, %v", came, err)
	}
	write(make([]byte, len(half)))
	if came, err := Fetch(t.Context(), dir, m, nil); !came || err != nil || asked.Load() != 3 {
		t.Errorf("when it answers: %v, %v, asked %d times", came, err, asked.Load())
	}
}

// TestEarlierReadOnce: the file of an earlier list is read once while the next one does not
// come, and again when somebody changes it.
func TestEarlierReadOnce(t *testing.T) {
	t.Parallel()
	server := httptest.NewServer(http.NotFoundHandler())
	defer server.Close()
	dir := t.TempDir()
	file := filepath.Join(dir, "m.gguf")
	earlier, next := []byte("earlier"), []byte("the next one")
	write := func(path string, b []byte) {
		t.Helper()
		if err := os.WriteFile(path, b, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	write(file, earlier)
	write(file+sumEnding, []byte(strings.TrimPrefix(sum(earlier), "sha256:")+"  m.gguf\n"))
	m := Model{URL: server.URL + "/m.gguf", Digest: sum(next), Name: "m.gguf"}
	for range 2 {
		if came, err := Fetch(t.Context(), dir, m, nil); came || err == nil || !strings.Contains(err.Error(), "404") {
			t.Fatalf("the next one: %v, %v", came, err)
		}
	}
	noted, err := os.ReadFile(file + noteEnding)
	if err != nil || !bytes.Contains(noted, []byte(sum(earlier))) {
		t.Fatalf("noted is %s: %v", noted, err)
	}
	// A note that is wrong about the file shows that the file is not read.
	m.Digest = sum([]byte("not there"))
	write(file+noteEnding, bytes.ReplaceAll(noted, []byte(sum(earlier)), []byte(m.Digest)))
	if came, err := Fetch(t.Context(), dir, m, nil); came || err != nil {
		t.Errorf("what the note says: %v, %v", came, err)
	}
	write(file+noteEnding, noted)
	write(file, next)
	m.Digest = sum(next)
	if came, err := Fetch(t.Context(), dir, m, nil); came || err != nil || sumOf(file) != m.Digest {
		t.Errorf("put there by hand: %v, %v", came, err)
	}
}

// TestRoom: a tenth of what is free before any model comes stays free. What does not fit is
// not begun, and one whose length nobody says ends where the disk does.
func TestRoom(t *testing.T) {
	t.Parallel()
	content := bytes.Repeat([]byte("weights "), 9000)
	size := int64(len(content))
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/huge.gguf":
			w.Header().Set("Content-Length", "24000000000")
		case "/endless.gguf":
			w.(http.Flusher).Flush() // without a length
		default:
			w.Header().Set("Content-Length", fmt.Sprint(size))
		}
		_, _ = w.Write(content)
	}))
	defer server.Close()
	dir := t.TempDir()
	left := func(free ...int64) func(string) (int64, error) { // one answer after another
		return func(of string) (int64, error) {
			if of != dir {
				t.Errorf("asked for the disk of %s", of)
			}
			now := free[0]
			free = free[min(1, len(free)-1):]
			return now, nil
		}
	}
	for _, tc := range []struct {
		name string
		free func(string) (int64, error)
		want string // of the error; empty: it comes
		part int64  // what is there of it then
	}{
		{"huge.gguf", left(20e9), "huge.gguf needs 24.00 GB more; the disk of " + dir + " has 20.00 GB left and keeps 2.00 GB free: free some space", 0},
		{"first.gguf", left(size * 10 / 9), "", 0},
		{"second.gguf", left(size * 10 / 9), "second.gguf needs 0.00 GB more", 0}, // its tenth is the first one's, too
		{"second.gguf", left(size*10/9 + size), "", 0},
		{"endless.gguf", left(10*size, 0), "endless.gguf has 0.00 GB so far and its total size is unknown", 1},
		{"endless.gguf", left(10 * size), "", 0},
		{"unknown.gguf", func(string) (int64, error) { return 0, errors.ErrUnsupported }, "", 0},
	} {
		came, err := Fetch(t.Context(), dir, Model{URL: server.URL + "/" + tc.name, Digest: sum(content), Name: tc.name}, tc.free)
		if tc.want == "" && (err != nil || !came) || tc.want != "" && !strings.Contains(fmt.Sprint(err), tc.want) {
			t.Errorf("%s: %v, %v, want %q", tc.name, came, err, tc.want)
		}
		if _, final := errors.AsType[*RefusedError](err); final {
			t.Errorf("%s is not asked for again when there is room", tc.name)
		}
		if info, err := os.Stat(filepath.Join(dir, tc.name+partEnding)); err == nil && min(info.Size(), 1) != tc.part {
			t.Errorf("%s: %d bytes are there", tc.name, info.Size())
		}
	}
}

// TestRefused: what has another digest is named with its URL, and does not take the place
// of a file that somebody put there.
func TestRefused(t *testing.T) {
	t.Parallel()
	from, dir := t.TempDir(), t.TempDir()
	source := filepath.Join(from, "a.gguf")
	if err := os.WriteFile(source, []byte("one"), 0o600); err != nil {
		t.Fatal(err)
	}
	m := Model{URL: "file:///" + strings.TrimPrefix(filepath.ToSlash(source), "/"), Digest: sum([]byte("two")), Name: "b.gguf"}
	_, err := Fetch(t.Context(), dir, m, nil)
	if _, final := errors.AsType[*RefusedError](err); !final || !strings.Contains(err.Error(), shown(m.URL)+" gives a b.gguf with "+sum([]byte("one"))) {
		t.Errorf("another digest: %v", err)
	}
	if exists(filepath.Join(dir, m.Name)) {
		t.Error("a wrong file has its name")
	}
	m.Digest = sum([]byte("one"))
	if came, err := Fetch(t.Context(), dir, m, nil); !came || err != nil {
		t.Errorf("the right digest: %v, %v", came, err)
	}
	if err := os.WriteFile(source, []byte("two"), 0o600); err != nil {
		t.Fatal(err)
	}
	m.Digest = sum([]byte("two")) // the list names the next version
	if came, err := Fetch(t.Context(), dir, m, nil); !came || err != nil {
		t.Errorf("the next version: %v, %v", came, err)
	}
	if err := os.WriteFile(filepath.Join(dir, "own.gguf"), []byte("mine"), 0o600); err != nil {
		t.Fatal(err)
	}
	m.Name = "own.gguf"
	_, err = Fetch(t.Context(), dir, m, nil)
	if _, final := errors.AsType[*RefusedError](err); !final || !strings.Contains(err.Error(), "already exists") {
		t.Errorf("over a file of the user's: %v", err)
	}
}

// TestRead: all that is wrong with a list is named.
func TestRead(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "models.yaml")
	digest := sum(nil)
	text := "models:\n" +
		"- {url: https://example.com/x/a.safetensors?token=hidden, digest: " + digest + "}\n" +
		"- {url: ftp://example.com/b.gguf, digest: " + digest + "}\n" +
		"- {url: https://example.com/c.gguf, digest: 1234}\n" +
		"- {url: https://example.com/d, digest: " + digest + "}\n" +
		"- {url: https://example.com/e, name: ../a.gguf, digest: " + digest + "}\n" +
		"- {url: https://example.com/y/a.safetensors, digest: " + digest + "}\n"
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	models, err := Read(file)
	if len(models) != 6 || models[0].Name != "a.safetensors" {
		t.Errorf("read %v", models)
	}
	for _, want := range []string{
		"models[1]: url \"ftp://example.com/b.gguf\": want https", "models[2]: https://example.com/c.gguf: digest \"1234\": want sha256:",
		"models[3]: https://example.com/d: name \"d\"", "models[4]: https://example.com/e: name \"../a.gguf\"", "models[5]: models[0] is called a.safetensors, too",
	} {
		if !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%v\nhas no %s", err, want)
		}
	}
	if err := os.WriteFile(file, []byte("modles: []"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := Read(file); err == nil || !strings.Contains(err.Error(), "wanted is models") {
		t.Errorf("a list without models: %v", err)
	}
}
