// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package history

import (
	"context"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/internal/eventstream"
	"github.com/distorch/distorch/internal/base/backoff"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	catchUpTimeout  = 2 * time.Second // for the history of one other coordinator
	catchUpInterval = time.Minute
)

// Record adds the events of all processes to the file's history and saves it, until ctx ends.
func (f *File) Record(ctx context.Context, cluster *eventstream.Collector) {
	var running sync.WaitGroup
	defer running.Wait()
	running.Go(func() { f.Run(ctx) })
	select {
	case <-cluster.State.Loaded():
	case <-ctx.Done():
		return
	}
	// Other coordinators come first, because a journal's newer events would move the cursors past theirs.
	copied := map[string]bool{}
	f.catchUp(ctx, cluster, copied)
	running.Go(func() {
		for backoff.Sleep(ctx, catchUpInterval) {
			f.catchUp(ctx, cluster, copied)
		}
	})
	_ = cluster.Stream(ctx, &pb.EventsRequest{Follow: true}, f.add) // it ends only with ctx
}

func (f *File) add(r *pb.EventsResponse) error {
	f.history.Add(r.GetEvents())
	return nil
}

// catchUp copies the events that other coordinators recorded while this one was not running.
// It skips the addresses in copied, and adds those that answered.
func (f *File) catchUp(ctx context.Context, cluster *eventstream.Collector, copied map[string]bool) {
	addresses, err := cluster.Store.Candidates(ctx)
	if err != nil {
		f.log.Debug("cannot list the coordinators for the event history", "error", err)
	}
	for _, address := range addresses {
		if copied[address] || address == cluster.Address() {
			continue
		}
		call, cancel := context.WithTimeout(ctx, catchUpTimeout)
		err := cluster.Read(call, eventstream.Source{Address: address}, &pb.EventsRequest{Alone: true, Recorded: true}, f.add)
		cancel()
		copied[address] = err == nil
	}
}
