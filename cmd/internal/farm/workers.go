// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"context"
	"errors"
	"time"

	"github.com/distorch/distorch/cmd/internal/metrics"
	"github.com/distorch/distorch/coordinator/comfy/pool"
	"github.com/distorch/distorch/coordinator/farm/queueview"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// ProbePack connects a worker's node pack if it has no line, and returns why it cannot use the cluster, or "".
func (f *Farm) ProbePack(ctx context.Context, worker, url string) string {
	return pool.ConnectPack(ctx, worker, url, func(ctx context.Context) (string, error) {
		return f.connection(ctx, store.ComfyWorkerClient(worker))
	})
}

// Parse implements coordinator.ComfyWorkers.
func (f *Farm) Parse(url string) (string, error) { return pool.ParseURL(url) }

// Probe implements coordinator.ComfyWorkers.
func (f *Farm) Probe(ctx context.Context, url string) (string, error) { return pool.Probe(ctx, url) }

func (f *Farm) stateOf(t *term) *pb.QueueStateResponse {
	pending, running := t.server.Waiting()
	state := &pb.QueueStateResponse{Listen: f.listener.Addr().String(), Pending: uint64(pending), Running: uint64(running)}
	if pending+running > 0 {
		state.Blockages = t.server.Blockages()
	}
	for _, w := range t.pool.State() {
		state.Workers = append(state.Workers, w.Proto())
	}
	return state
}

// state returns the dispatcher's view of the queue. It waits up to timeout for a dispatcher.
func (f *Farm) state(timeout time.Duration) (state *pb.QueueStateResponse, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	err = f.withDispatcher(ctx, timeout, func(t *term) { state = f.stateOf(t) }, func(h *holder, to pb.DispatcherClient) (err error) {
		state, err = to.QueueState(ctx, &pb.QueueStateRequest{Queue: h.queue})
		return err
	})
	return state, err
}

// States is StatesAndBlockages without the blockages.
func (f *Farm) States() (workers map[string]*pb.ComfyWorker, listen string) {
	workers, listen, _ = f.StatesAndBlockages()
	return workers, listen
}

// StatesAndBlockages returns the workers, and the causes that keep prompts from running. Without a dispatcher, each worker's
// problem is the reason.
func (f *Farm) StatesAndBlockages() (workers map[string]*pb.ComfyWorker, listen string, blockages []string) {
	state, problem := f.state(callTimeout)
	if errors.Is(problem, queueview.ErrOff) {
		return nil, "", nil
	}
	blockages = state.GetBlockages()
	workers, listen = map[string]*pb.ComfyWorker{}, state.GetListen()
	if f.listener != nil {
		listen = f.listener.Addr().String()
	}
	for _, w := range state.GetWorkers() {
		workers[w.GetRecord().GetName()] = w
	}
	if problem != nil {
		blockages = []string{"No prompt can start: " + problem.Error() + "."}
		all, _ := store.List(context.Background(), f.cfg.Store, store.ComfyWorkers()) //nolint:errcheck // the caller reads them too, and reports the error
		for _, e := range all.Entries {
			workers[e.Value.GetName()] = &pb.ComfyWorker{Record: e.Value, Problem: problem.Error()}
		}
	}
	return workers, listen, blockages
}

// Gauges returns the dispatcher's gauges, or false if there is no dispatcher.
func (f *Farm) Gauges() (metrics.Comfy, bool) {
	state, err := f.state(0)
	g := metrics.Comfy{Pending: int(state.GetPending()), Running: int(state.GetRunning())}
	for _, w := range state.GetWorkers() {
		if w.GetLive() {
			g.Workers++
		} else {
			g.Missing++
		}
	}
	if t := f.currentRoute().term; t != nil {
		g.PendingByClient, g.BlockedByReason = t.server.WaitingByClient(), t.server.BlockedByReason()
	}
	return g, err == nil
}
