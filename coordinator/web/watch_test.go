// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"bufio"
	"context"
	"crypto/sha256"
	"log/slog"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/internal/live"
)

// revocable accepts every secret as a watcher's, until it is revoked.
type revocable struct{ isRevoked atomic.Bool }

func (c *revocable) Client([sha256.Size]byte) (Client, bool) {
	return Client{Name: "page", Scopes: []coordinator.Scope{coordinator.ScopeWatch}, Expires: time.Now().Add(time.Hour)}, !c.isRevoked.Load()
}

// newWatchRig returns a rig whose only source publishes each value from the channel as the object thing/one.
// With a stall limit, t must belong to a synctest bubble.
func newWatchRig(t *testing.T, stall time.Duration) (*rig, *revocable, chan<- string) {
	t.Helper()
	tokens, values, start := &revocable{}, make(chan string), newRig
	if stall > 0 {
		start = newVirtualRig
	}
	r := start(t, func(cfg *Config) { cfg.Clients, cfg.Limits.Stall, cfg.Dashboard.Page.Digest = tokens, stall, "abc" })
	r.do("", "GET", "/healthz", nil) // Run has read its hub when it answers
	r.server.hub = live.NewHub(slog.New(slog.DiscardHandler), func(ctx context.Context, publish live.Publish) {
		publish("thing", nil)
		for {
			select {
			case value := <-values:
				publish("thing", map[string]any{"one": value})
			case <-ctx.Done():
				return
			}
		}
	})
	t.Cleanup(r.server.hub.Close)
	return r, tokens, values
}

func (r *rig) openStream(t *testing.T) *bufio.Reader {
	t.Helper()
	res, err := r.client.Do(r.request(t.Context(), "page", "GET", "/v1/watch", nil)) //nolint:bodyclose // closed by the cleanup
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = res.Body.Close() })
	if kind := res.Header.Get("Content-Type"); res.StatusCode != http.StatusOK || kind != "text/event-stream" {
		t.Fatalf("status %d, Content-Type %s", res.StatusCode, kind)
	}
	r.api.check(t, "GET", "/v1/watch", reply{status: res.StatusCode, header: res.Header})
	return bufio.NewReader(res.Body)
}

// nextEvent returns the lines of the next event, or "" at the end of the stream.
func nextEvent(stream *bufio.Reader) string {
	event := ""
	for !strings.HasSuffix(event, "\n\n") {
		line, err := stream.ReadString('\n')
		if err != nil {
			return ""
		}
		event += line
	}
	return event
}

func TestWatchStreamsUntilTheTokenIsRevoked(t *testing.T) {
	r, tokens, values := newWatchRig(t, 0)
	stream := r.openStream(t)
	if event := nextEvent(stream); !strings.HasPrefix(event, "event: snapshot\ndata: {") || !strings.Contains(event, `"objects":{"thing":{}}`) {
		t.Fatalf("the first event is %q", event)
	}
	values <- "a\n\nevent: snapshot"
	if event := nextEvent(stream); !strings.HasPrefix(event, "event: change\n") || !strings.Contains(event, `{"one":"a\n\nevent: snapshot"}`) {
		t.Fatalf("the second event is %q", event)
	}
	tokens.isRevoked.Store(true)
	values <- "secret"
	if event := nextEvent(stream); event != "" {
		t.Fatalf("a revoked token got %q", event)
	}
}

func TestWatchSendsThePageDigest(t *testing.T) {
	r, _, _ := newWatchRig(t, 0)
	if event := nextEvent(r.openStream(t)); !strings.Contains(event, `"page":"abc"`) {
		t.Fatalf("the snapshot is %q", event)
	}
}

func TestWatchDropsAStalledReader(t *testing.T) { synctest.Test(t, testWatchDropsAStalledReader) }

func testWatchDropsAStalledReader(t *testing.T) {
	r, _, values := newWatchRig(t, 200*time.Millisecond)
	r.openStream(t)
	values <- strings.Repeat("x", 16<<20) // more than the buffers of a socket
	until(t, "the stalled stream to end", func() bool {
		r.server.watchers.mu.Lock()
		defer r.server.watchers.mu.Unlock()
		return r.server.watchers.total == 0
	})
}

// watchAnswers opens as many streams as are allowed, and then one more.
func (r *rig) watchAnswers() {
	r.Helper()
	with, _, _ := newWatchRig(r.T, 0)
	with.api = r.api
	for range maxWatchersPerToken {
		with.openStream(r.T)
	}
	if e := with.do("page", "GET", "/v1/watch", nil).failure(r); e.Code != CodeBusy {
		r.Errorf("one stream too many: %v, want busy", e)
	}
}

func TestWatchSlotsAreLeftForOtherTokensAndOperators(t *testing.T) {
	var w watchers
	var releases []func()
	openAll := func(c Client, token byte) (opened int) {
		for ; ; opened++ {
			release, err := w.acquire(c, secretHash{token})
			if err != nil {
				return opened
			}
			releases = append(releases, release)
		}
	}
	first := secretHash{1}
	operator := Client{Scopes: []coordinator.Scope{coordinator.ScopeOperate}}
	for i, c := range []struct {
		name   string
		client Client
		want   int
	}{
		{"a client", Client{}, 16},
		{"a session of that client", Client{parent: first[:]}, 0},
		{"a second client", Client{}, 16},
		{"a third client", Client{}, 16},
		{"a fourth client", Client{}, 0},
		{"an operator", operator, 16},
		{"a second operator", operator, 0},
	} {
		if got := openAll(c.client, byte(i+1)); got != c.want {
			t.Errorf("%s opened %d streams, want %d", c.name, got, c.want)
		}
	}
	for _, release := range releases {
		release()
	}
	if w.total != 0 || len(w.byToken) != 0 {
		t.Errorf("%d streams of %d tokens remain", w.total, len(w.byToken))
	}
}
