// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/distorch/distorch/cmd/internal/ha"
	"github.com/distorch/distorch/cmd/internal/kubernetes"
	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/web"
)

// shutdown holds the parts that a coordinator needs for a graceful stop.
type shutdown struct {
	endpoint *endpoint.Server
	web      *web.Server
	api      *kubernetes.API // nil outside Kubernetes
	members  *ha.Membership
	resigned atomic.Bool
}

// finish stops the streams, and drains the endpoint until ctx ends. If Kubernetes has scaled this coordinator away, it
// also leaves the cluster.
func (c Coordinator) finish(ctx context.Context, e *shutdown) {
	e.web.StopStreams()
	away, err := kubernetes.IsScaledDown(ctx, e.api, c.pod)
	if err != nil {
		c.Log.Warn("cannot read the number of coordinator replicas; this coordinator stays a member, and the others wait for it", "error", err)
	}
	if !away {
		e.endpoint.Drain(ctx)
		return
	}
	half, cancel := context.WithTimeout(ctx, c.Config.StopWithin/2)
	e.endpoint.Drain(half)
	cancel()
	e.resigned.Store(true)
	if err := e.members.Leave(ctx, c.Dir); err != nil {
		c.Log.Error("cannot leave the cluster after a scale-down, so the quorum still counts this coordinator; run `distorch coordinators remove` on another one", "error", err)
		return
	}
	c.Log.Info("left the cluster because Kubernetes scaled the coordinators down")
}

// errStopping is the readiness error of a part that was told to stop.
var errStopping = errors.New("it is being stopped")

// waitingForState is the readiness check of a part that has just started.
func waitingForState(context.Context) error {
	return errors.New("waiting for the cluster's state: no etcd answers yet")
}

// runUntilDrained runs a part until ctx ends, or until drain is closed and finish has returned. The
// function finish gets at most the time within.
func runUntilDrained(ctx context.Context, drain <-chan struct{}, within time.Duration, finish func(context.Context), run func(context.Context) error) error {
	staying, left := context.WithCancel(ctx)
	var waiting sync.WaitGroup
	defer waiting.Wait()
	defer left()
	waiting.Go(func() {
		select {
		case <-drain:
		case <-staying.Done():
			return
		}
		limit, cancel := context.WithTimeout(staying, within)
		defer cancel()
		finish(limit)
		left()
	})
	err := run(staying)
	if errors.Is(err, context.Canceled) && ctx.Err() == nil {
		return nil // told to end while it started
	}
	return err
}
