// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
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
)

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
func (s *Server) watch(w http.ResponseWriter, r *http.Request, _ Client) error {
	ctx := r.Context()
	defer s.watchers.Add(-1)
	if s.watchers.Add(1) > maxWatchers {
		return fail(CodeBusy, "this coordinator already streams to %d pages; close one and try again", maxWatchers)
	}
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
