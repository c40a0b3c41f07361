// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serve

import (
	"context"
	"io"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/agent/stagecore"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// frozen is the stream of a coordinator that has stopped reading.
type frozen struct {
	pb.StageService_DriveServer
	sending chan struct{}
	over    chan struct{} // closed with the stream
}

func (f frozen) Send(*pb.StageEvent) error {
	f.sending <- struct{}{}
	<-f.over
	return io.EOF
}

// A frozen coordinator does not delay the next session.
func TestCloseOfFrozenSession(t *testing.T) {
	f := frozen{sending: make(chan struct{}), over: make(chan struct{})}
	defer close(f.over)
	ctx, end := context.WithCancelCause(t.Context())
	h := &Hosted{core: stagecore.New(1, 1), runs: map[uint64]*run{}}
	d := &driver{hosted: h, stream: f, ctx: ctx, end: end, done: make(chan struct{}), began: time.Now(), runs: map[[16]byte]*run{}}
	h.driver = d
	d.wg.Go(d.beat)
	<-f.sending
	go d.close()
	select {
	case <-d.done:
	case <-time.After(time.Minute):
		t.Fatal("the session waits for its coordinator")
	}
}

// slowRun is a run whose Close waits for a channel.
type slowRun struct {
	Run
	proceed chan struct{}
}

func (r slowRun) Close() { <-r.proceed }

// A stage is not released while a session that has ended still frees its runs.
func TestReleaseWaitsForEndedSession(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		proceed := make(chan struct{})
		h := &Hosted{server: &Server{}, core: stagecore.New(1, 1), jobs: make(chan *job), over: []*run{{run: slowRun{proceed: proceed}}}}
		h.driver = &driver{hosted: h, end: func(error) {}, done: make(chan struct{})}
		go h.driver.close()
		synctest.Wait()
		var released atomic.Bool
		go func() { h.Release(); released.Store(true) }()
		synctest.Wait()
		if released.Load() {
			t.Error("the stage was released while a run was being freed")
		}
		close(proceed)
	})
}
