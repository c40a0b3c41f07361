// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/agent/content"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// The source reads its own weights until its third decision after the header. An awaited copy must get no pause,
// also because that of an older release ends at a second response.
func TestOnlyBackgroundCopyPausesForItsSource(t *testing.T) {
	path := files(t, t.TempDir())
	known, _, err := content.Hash(t.Context(), path, content.Options{})
	if err != nil {
		t.Fatal(err)
	}
	for _, background := range []*Background{nil, {IsBusy: func() bool { return false }}} {
		var fetching atomic.Pointer[Copy]
		var decisions, copiedInPause atomic.Int64
		peers := []Peer{startGiver(t, "den", Giver{
			Find: func(string, string) (string, *content.Content, bool) { return path, known, true },
			IsReading: func() bool {
				if background == nil {
					t.Error("an awaited copy may be paused")
					return false
				}
				c := fetching.Load()
				if c != nil && decisions.Add(1) == 3 {
					copiedInPause.Store(c.Progress().Copied)
				}
				return decisions.Load() < 3
			},
		})}
		cfg := Config{Transport: host(t), Shelf: &Shelf{Dir: t.TempDir(), Limit: 1 << 30}, Background: background}
		want := Want{Model: "m", Sums: known.Sums.ID(), Peers: func(context.Context) ([]Peer, error) { return peers, nil }}
		c, f, err := Open(t.Context(), cfg, want)
		if err != nil {
			t.Fatal(err)
		}
		fetching.Store(c)
		if err := c.Fetch(); err != nil {
			t.Error(err)
		}
		if n := copiedInPause.Load(); background != nil && (n == 0 || n > known.Sums.Bytes()/2) {
			t.Errorf("the pause ended with %d of %d bytes, want only the header", n, known.Sums.Bytes())
		}
		if err := f.Close(); err != nil || !cfg.Shelf.List()[0].IsComplete {
			t.Errorf("the cache has %+v, %v", cfg.Shelf.List(), err)
		}
	}
}

// pauseRecorder records the time and the value of each response.
type pauseRecorder struct {
	grpc.ServerStream
	ctx     context.Context
	began   time.Time
	changes []string
}

func (r *pauseRecorder) Context() context.Context { return r.ctx }

func (r *pauseRecorder) Send(response *pb.ShareResponse) error {
	r.changes = append(r.changes, fmt.Sprint(time.Since(r.began), " ", response.GetPause()))
	return nil
}

func TestPausesOfOneCopyAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := &pauseRecorder{ctx: t.Context(), began: time.Now()}
		g := Giver{IsReading: func() bool { return time.Since(r.began)/(20*time.Second) != 1 }} // idle from 20 to 40 s
		if err := g.sendPauses(r, true); err != nil {
			t.Fatal(err)
		}
		if want := []string{"20s false", "40s true", "1m20s false"}; !slices.Equal(r.changes, want) {
			t.Errorf("the responses are %q, want %q", r.changes, want)
		}
	})
}
