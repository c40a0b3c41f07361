// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/internal/live"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	// heartbeatInterval is the longest silence of a stream. Proxies close idle connections.
	heartbeatInterval = 15 * time.Second
	// tokenCheckInterval is how soon an idle stream ends after its token was revoked or has expired.
	tokenCheckInterval = time.Second
	// maxWatchers limits the open streams, so that pages cannot take the connections of forwards.
	maxWatchers = 64
	// maxWatchersPerToken limits the streams of one token and of the sessions that it signed in.
	maxWatchersPerToken = 16
	// reservedWatchers is the number of the last slots, which need the scope operate.
	reservedWatchers = 16
)

// watchers counts the open streams. The zero value has none.
type watchers struct {
	mu      sync.Mutex
	total   int
	byToken map[string]int // by the hash of the token that the streams count against
}

// acquire takes a slot for a client whose token has the hash. The caller must call release.
func (w *watchers) acquire(c Client, hash secretHash) (release func(), err error) {
	token, limit := cmp.Or(string(c.parent), string(hash[:])), maxWatchers
	if !slices.Contains(c.Scopes, coordinator.ScopeOperate) {
		limit -= reservedWatchers
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	switch {
	case w.byToken[token] >= maxWatchersPerToken:
		return nil, fail(CodeBusy, "this token already has %d open streams; close a page, or use another token", maxWatchersPerToken)
	case w.total >= limit:
		return nil, fail(CodeBusy, "this coordinator already streams to %d pages; close one and try again", w.total)
	case w.byToken == nil:
		w.byToken = map[string]int{}
	}
	w.total++
	w.byToken[token]++
	return func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.total--
		if w.byToken[token]--; w.byToken[token] == 0 {
			delete(w.byToken, token)
		}
	}, nil
}

// watchSnapshot is the first event of a stream.
type watchSnapshot struct {
	Version string     `json:"version"`
	Page    string     `json:"page"` // the digest of the page that this coordinator serves
	Time    time.Time  `json:"time"`
	Objects live.State `json:"objects"`
}

// watchChange is every later event of a stream.
type watchChange struct {
	Time time.Time `json:"time"`
	live.Change
}

// watch streams a snapshot and then changes, as server-sent events. The stream ends when the
// token stops working, or when the client has read nothing for Limits.Stall.
func (s *Server) watch(w http.ResponseWriter, r *http.Request, c Client) error {
	ctx := r.Context()
	hash, _ := bearerHash(r) // the request is authenticated, so it has a token
	release, err := s.watchers.acquire(c, hash)
	if err != nil {
		return err
	}
	defer release()
	version, err := s.cfg.Control.Version(ctx, &pb.VersionRequest{})
	if err != nil {
		return err
	}
	reader := s.hub.Watch(strings.FieldsFunc(r.URL.Query().Get("kinds"), func(c rune) bool { return c == ',' })...)
	defer reader.Close()
	objects := reader.Snapshot(ctx)

	w.Header().Set("Content-Type", "text/event-stream")
	w.Header().Set("X-Accel-Buffering", "no") // nginx would otherwise hold events back
	isOpen := sendEvent(w, "snapshot", watchSnapshot{Version: version.GetVersion(), Page: s.cfg.Dashboard.Page.Digest, Time: time.Now().UTC(), Objects: objects})
	for sentAt := time.Now(); isOpen; {
		change := reader.Next(ctx, tokenCheckInterval)
		if ctx.Err() != nil || !s.mayWatch(r) {
			break
		}
		if !change.IsEmpty() || time.Since(sentAt) >= heartbeatInterval-tokenCheckInterval {
			sentAt = time.Now()
			isOpen = sendEvent(w, "change", watchChange{Time: sentAt.UTC(), Change: change})
		}
	}
	return nil
}

func (s *Server) mayWatch(r *http.Request) bool {
	_, err := s.authenticate(r, coordinator.ScopeWatch)
	return err == nil
}

// sendEvent writes one server-sent event, and reports whether the client is still there.
func sendEvent(w http.ResponseWriter, name string, value any) bool {
	data, err := json.Marshal(value)
	if err != nil {
		return false
	}
	if _, err := fmt.Fprintf(w, "event: %s\ndata: %s\n\n", name, data); err != nil {
		return false
	}
	return http.NewResponseController(w).Flush() == nil
}
