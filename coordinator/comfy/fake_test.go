// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/distorch/distorch/internal/base/network"
)

// script plays a worker's part in one run.
type script func(ctx context.Context, p *Prompt, sink Sink, interrupted <-chan struct{}) error

// fakeBackend is a pool whose workers play scripts.
type fakeBackend struct {
	classes      map[string]json.RawMessage
	play         script
	answers      map[string][]byte // of Get, by path; nil body is 404
	headers      http.Header       // of its answers
	stats        SystemStats
	replacements map[string]Replacement

	mu      sync.Mutex
	free    int
	leased  []string             // names of workers
	size    int                  // see Workers
	has     func(p *Prompt) bool // nil: every worker can run all
	changed chan struct{}
	files   map[FileRef][]byte
	frees   [][]byte
	begun   []string // prompt ids in the order of ReserveOn
	never   chan struct{}
}

func newFake(t testing.TB, workers int, play script) *fakeBackend {
	t.Helper()
	return &fakeBackend{classes: recordedClasses(t), stats: recordedStats(t), play: play, free: workers, changed: make(chan struct{}), never: make(chan struct{}), files: map[FileRef][]byte{}}
}

func (b *fakeBackend) ObjectInfo() (map[string]json.RawMessage, <-chan struct{}) {
	return b.classes, b.never
}

func (b *fakeBackend) Replacements() map[string]Replacement { return b.replacements }

func (b *fakeBackend) Check(p *Prompt) error {
	for _, c := range p.Classes {
		if _, ok := b.classes[c]; !ok {
			return &NoWorkerError{Classes: []string{c}}
		}
	}
	return nil
}

func fakeName(i int) string { return "fake" + strings.Repeat("+", i) }

// Workers lists as many workers as were ever free or leased at once. The revision is their number.
func (b *fakeBackend) Workers() (all []WorkerStatus, revision uint64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.size = max(b.size, b.free+len(b.leased), 1)
	free := b.free
	for i := range b.size {
		w := WorkerStatus{Name: fakeName(i), Live: true}
		if w.Leased = free <= 0 || slices.Contains(b.leased, w.Name); !w.Leased {
			free--
		}
		all = append(all, w)
	}
	return all, uint64(b.size)
}

func (b *fakeBackend) Candidates(*Prompt) (all []Candidate, err error) {
	workers, _ := b.Workers()
	for _, w := range workers {
		all = append(all, Candidate{Worker: w.Name})
	}
	return all, nil
}

func (*fakeBackend) StatefulPacks(*Prompt) []string { return nil }

func (b *fakeBackend) ReserveOn(p *Prompt, worker string) (Lease, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.free <= 0 || slices.Contains(b.leased, worker) || b.has != nil && !b.has(p) {
		return nil, ErrBusy
	}
	b.free--
	b.begun, b.leased = append(b.begun, p.ID), append(b.leased, worker)
	return &fakeLease{b: b, p: p, worker: worker, asked: make(chan struct{})}, nil
}

func (b *fakeBackend) Adopt(worker string, _ json.RawMessage) Lease {
	b.change(func() { b.free, b.leased = b.free-1, append(b.leased, worker) })
	return adoptedLease{&fakeLease{b: b, worker: worker, asked: make(chan struct{})}}
}

// The fake has no store: every result exists, and no input is bound.

func (*fakeBackend) Undescribed() ([]string, bool)                               { return nil, true }
func (*fakeBackend) CheckSpace() error                                           { return nil }
func (*fakeBackend) Bind(context.Context, *Prompt) ([]Binding, error)            { return nil, nil }
func (*fakeBackend) BindWorkerFiles(context.Context, *Prompt) ([]Binding, error) { return nil, nil }
func (*fakeBackend) HasFolder(context.Context, string, string, string) bool      { return false }
func (*fakeBackend) LocateFile(context.Context, FileRef) bool                    { return false }
func (*fakeBackend) ConfirmFile(context.Context, FileRef) bool                   { return true }
func (*fakeBackend) AbandonResults(...string)                                    {}

func (*fakeBackend) Stat(_ context.Context, f FileRef) (StoredFile, error) {
	return StoredFile{File: f}, nil
}

func (*fakeBackend) RetryWhenFull(_ context.Context, _ int64, write func() error) error {
	return write()
}

// change is told by the backend's user, with what is to change.
func (b *fakeBackend) change(f func()) {
	b.mu.Lock()
	defer b.mu.Unlock()
	f()
	close(b.changed)
	b.changed = make(chan struct{})
}

func (b *fakeBackend) Changed() <-chan struct{} {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.changed
}

func (b *fakeBackend) HasFile(f FileRef) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	_, ok := b.files[f]
	return ok
}

func response(status int, kind string, body []byte) *http.Response {
	return &http.Response{StatusCode: status, Header: http.Header{"Content-Type": {kind}}, Body: io.NopCloser(bytes.NewReader(body))}
}

// View shows a file as a worker would, but for the work on pictures, of which it
// gives an empty one of the right kind.
func (b *fakeBackend) View(_ context.Context, v View) (*http.Response, error) {
	b.mu.Lock()
	body, ok := b.files[v.File]
	b.mu.Unlock()
	if !ok {
		return response(http.StatusNotFound, "", nil), nil
	}
	kind, status := "image/png", http.StatusOK
	switch preview, _, _ := strings.Cut(v.Query.Get("preview"), ";"); {
	case preview == "jpeg":
		kind, body = "image/jpeg", emptyPicture("jpeg", 8, 8, 2)
	case preview != "":
		kind, body = "image/webp", []byte("RIFF\x04\x00\x00\x00WEBP")
	case v.Query.Get("channel") == "a":
		body = emptyPicture("png", 8, 8, 6)
	}
	var first, last int
	if n, _ := fmt.Sscanf(v.Range, "bytes=%d-%d", &first, &last); n == 2 {
		status, body = http.StatusPartialContent, body[first:last+1]
	}
	r := response(status, kind, body)
	r.Header.Set("Content-Disposition", `filename="`+v.File.Name+`"`)
	return r, nil
}

func (b *fakeBackend) Upload(_ context.Context, u *Upload) (FileRef, error) {
	body, err := io.ReadAll(u.Content)
	if err != nil {
		return FileRef{}, err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	ref := u.FileRef
	ext := path.Ext(ref.Name)
	for i := 1; !u.Overwrite; i++ {
		old, ok := b.files[ref]
		if !ok || sha256.Sum256(old) == sha256.Sum256(body) {
			break
		}
		ref.Name = fmt.Sprintf("%s (%d)%s", strings.TrimSuffix(u.Name, ext), i, ext)
	}
	b.files[ref] = body
	return ref, nil
}

func (b *fakeBackend) Get(_ context.Context, at string, _ url.Values) (*http.Response, error) {
	body, ok := b.answers[at]
	if !ok {
		return nil, &NoWorkerError{}
	}
	if body == nil {
		return response(http.StatusNotFound, "", nil), nil
	}
	kind := "application/json; charset=utf-8"
	switch at {
	case "/":
		kind = "text/html"
	case "/api/default_workflow": // a file, which has no charset
		kind = "application/json"
	}
	r := response(http.StatusOK, kind, body)
	r.Header.Set("Cache-Control", "no-cache")
	for k := range b.headers {
		r.Header.Set(k, b.headers.Get(k))
	}
	return r, nil
}

func (*fakeBackend) RunHandlers(context.Context, *Prompt, func() json.RawMessage) (Handled, error) {
	return Handled{}, nil
}

func (b *fakeBackend) Forward(context.Context, *Forwarded) (*http.Response, error) {
	return nil, &NoWorkerError{}
}

func (b *fakeBackend) Free(_ context.Context, body json.RawMessage) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.frees = append(b.frees, body)
	return nil
}

func (b *fakeBackend) Stats() SystemStats { return b.stats }

type fakeLease struct {
	b      *fakeBackend
	p      *Prompt
	worker string
	once   sync.Once
	asked  chan struct{}
}

func (l *fakeLease) Worker() string { return l.worker }
func (*fakeLease) IsCut() bool      { return false }
func (l *fakeLease) Run(ctx context.Context, sink Sink) error {
	return l.b.play(ctx, l.p, sink, l.asked)
}
func (l *fakeLease) Interrupt() { l.once.Do(func() { close(l.asked) }) }

func (l *fakeLease) Release() {
	l.b.change(func() {
		i := slices.Index(l.b.leased, l.worker)
		l.b.free, l.b.leased = l.b.free+1, slices.Delete(l.b.leased, i, i+1)
	})
}

// succeed executes every node at once.
func succeed(_ context.Context, p *Prompt, sink Sink, _ <-chan struct{}) error {
	say(sink, "execution_start", `{"prompt_id":%q,"timestamp":%d}`, p.ID, time.Now().UnixMilli())
	say(sink, "execution_cached", `{"nodes":[],"prompt_id":%q,"timestamp":%d}`, p.ID, time.Now().UnixMilli())
	for _, o := range p.Outputs {
		say(sink, "executing", `{"node":%q,"display_node":%q,"prompt_id":%q}`, o, o, p.ID)
		say(sink, "executed", `{"node":%q,"display_node":%q,"output":{"images":[{"filename":"ComfyUI_temp_abcde_00001_.png","subfolder":"","type":"temp"}]},"prompt_id":%q}`, o, o, p.ID)
	}
	say(sink, "execution_success", `{"prompt_id":%q,"timestamp":%d}`, p.ID, time.Now().UnixMilli())
	return nil
}

func say(sink Sink, kind, format string, args ...any) {
	sink.Text(Message{Type: kind, Data: json.RawMessage(fmt.Sprintf(format, args...))})
}

// recordedClasses are the classes of object-info.json, with the files that the recorded prompts name.
func recordedClasses(t testing.TB) map[string]json.RawMessage {
	t.Helper()
	classes := map[string]json.RawMessage{}
	for _, item := range recording(t, "object-info") {
		if item.Name == "all" {
			continue
		}
		var one map[string]json.RawMessage
		if err := json.Unmarshal(item.Response.Body, &one); err != nil {
			t.Fatal(err)
		}
		for name, info := range one {
			file := map[string]string{"UNETLoader": "<unet>", "CLIPLoader": "<clip>", "VAELoader": "<vae>", "LoadLoraModel": "<lora>"}[name]
			if file != "" {
				info = bytes.ReplaceAll(info, []byte("<file>"), []byte(file))
			}
			classes[name] = info
		}
	}
	return classes
}

// recordedAnswer returns the body of an item of http-reading.json.
func recordedAnswer(t testing.TB, name string) json.RawMessage {
	t.Helper()
	items := recording(t, "http-reading")
	return items[slices.IndexFunc(items, func(item recorded) bool { return item.Name == name })].Response.Body
}

// recordedStats are the statistics and the feature flags of the recorded ComfyUI.
func recordedStats(t testing.TB) SystemStats {
	t.Helper()
	stats := SystemStats{Features: recordedAnswer(t, "features")}
	filled := strings.NewReplacer(`"<bytes>"`, "8589934592", "<version>", "0.50.0").Replace(string(recordedAnswer(t, "system_stats")))
	if err := json.Unmarshal([]byte(filled), &stats); err != nil {
		t.Fatal(err)
	}
	return stats
}

// recorded is one item of a recording.
type recorded struct {
	Name    string
	Request *struct {
		Method, Path string
		Headers      map[string]string
		Body         json.RawMessage
	}
	Response struct {
		Status  int
		Headers map[string]string
		Body    json.RawMessage
	}
	Value   json.RawMessage
	Frames  []json.RawMessage
	History map[string]json.RawMessage
}

func recording(t testing.TB, name string) (items []recorded) {
	t.Helper()
	b, err := os.ReadFile(filepath.Join("testdata", "recordings", name+".json"))
	if err != nil {
		t.Fatal(err)
	}
	if err := json.Unmarshal(b, &items); err != nil {
		t.Fatal(err)
	}
	return items
}

// serve runs a server until the test ends and returns its address.
func serve(t testing.TB, cfg Config) (*Server, string) {
	t.Helper()
	return serveOn(context.Background(), t, cfg)
}

// serveOn is serve on the network of a context.
func serveOn(on context.Context, t testing.TB, cfg Config) (*Server, string) {
	t.Helper()
	return serveExactly(on, t, cfg.AcceptingAnyID())
}

// serveExactly is serveOn for a server that requires UUIDs, as outside of tests.
func serveExactly(on context.Context, t testing.TB, cfg Config) (*Server, string) {
	t.Helper()
	if cfg.Dir == "" {
		cfg.Dir = t.TempDir()
	}
	s, err := New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	l, err := network.ListenConfig{}.Listen(on, "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	isServing, stopWaiting := context.WithCancel(ctx)
	go func() {
		defer stopWaiting()
		done <- s.Run(ctx, watchedListener{l, stopWaiting})
	}()
	t.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
	<-isServing.Done() // FarmHandler must not be used before the queue is ready.
	return s, "http://" + l.Addr().String()
}

// watchedListener reports each call of Accept.
type watchedListener struct {
	net.Listener
	onAccept func()
}

func (l watchedListener) Accept() (net.Conn, error) {
	l.onAccept()
	return l.Listener.Accept()
}
