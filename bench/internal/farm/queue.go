// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/testing/cluster"
	"github.com/distorch/distorch/internal/testing/comfyworker"
)

const queueClients = 16

// queueBench is a coordinator process with scripted workers.
type queueBench struct {
	cluster *cluster.Cluster
	api     *comfyClient
	queued  int
}

// queueSample is the measurements at one length of the queue.
type queueSample struct {
	submit  time.Duration // per prompt, for the last prompts
	restart time.Duration // from SIGKILL until the API reports all prompts
	memory  float64       // resident bytes per prompt after the restart, above an empty queue's
}

// MeasureQueue fills the queue of a real coordinator, and kills it at two lengths of the queue.
func MeasureQueue(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	short, long := 10_000, 100_000
	if o.Small {
		short, long = 300, 3000
	}
	worker, err := startStuckWorker()
	if err != nil {
		return err
	}
	defer worker.Kill()
	b, err := startQueueBench(ctx, cluster.Config{Binary: o.Binary, Dir: o.Dir}, worker)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, b.cluster.Stop()) }()
	if _, err := b.restart(ctx); err != nil {
		return err
	}
	empty, err := b.residentBytes()
	if err != nil {
		return err
	}
	few, err := b.sample(ctx, short, short, empty)
	if err != nil {
		return err
	}
	many, err := b.sample(ctx, long, short, empty)
	if err != nil {
		return err
	}
	atMost := harness.Target{Want: 1.5, IsMax: true}
	r.Figure("durable submissions a second", 1/max(few.submit, many.submit).Seconds(), harness.Target{Want: 200}, "%d clients, the slower of %d and %d queued prompts", queueClients, short, long)
	r.Figure("seconds to serve again after SIGKILL", many.restart.Seconds(), harness.Target{Want: 10, IsMax: true}, "%d queued prompts; %s with %d", long, harness.Seconds(few.restart), short)
	r.Figure("time per submission, long queue to short", many.submit.Seconds()/few.submit.Seconds(), atMost, "%s with %d prompts, %s with %d", harness.Seconds(many.submit), long, harness.Seconds(few.submit), short)
	r.Figure("memory per prompt, long queue to short", many.memory/few.memory, atMost, "%.0f bytes with %d prompts, %.0f with %d; resident after a restart, with etcd", many.memory, long, few.memory, short)
	return nil
}

// startQueueBench starts a coordinator of the given program, and waits until it knows its workers' node classes.
func startQueueBench(ctx context.Context, cfg cluster.Config, workers ...*comfyworker.Worker) (*queueBench, error) {
	address, err := cluster.FreeAddress(ctx)
	if err != nil {
		return nil, err
	}
	cfg.Env = append(cfg.Env, "DISTORCH_COMFY_LISTEN="+address, "DISTORCH_COORDINATOR_NO_MDNS=true", "DISTORCH_HEALTH_LISTEN=127.0.0.1:0")
	c, err := cluster.Start(ctx, cfg)
	if err != nil {
		return nil, err
	}
	b := &queueBench{cluster: c, api: &comfyClient{url: "http://" + address}}
	for _, w := range workers {
		if _, err := c.Command(ctx, "comfy", "add", w.URL()); err != nil {
			return nil, errors.Join(err, c.Stop())
		}
	}
	if err := b.awaitClasses(ctx); err != nil {
		return nil, errors.Join(err, c.Stop())
	}
	return b, nil
}

// startStuckWorker starts a worker that never finishes a prompt.
func startStuckWorker() (*comfyworker.Worker, error) {
	return comfyworker.Start(comfyworker.Config{Files: comfyFiles(), Node: func(ctx context.Context, _ comfyworker.Node, _ int) error {
		<-ctx.Done()
		return ctx.Err()
	}})
}

func (b *queueBench) awaitClasses(ctx context.Context) error {
	return b.await(ctx, "the worker's node classes", func() bool {
		var classes map[string]json.RawMessage
		return b.api.call(ctx, http.MethodGet, "/api/object_info/KSampler", nil, &classes) == nil && len(classes) > 0
	})
}

// sample fills the queue to a length, times the last submissions, and restarts the coordinator.
func (b *queueBench) sample(ctx context.Context, length, timed int, emptyBytes float64) (s queueSample, err error) {
	if err := b.awaitClasses(ctx); err != nil {
		return s, err
	}
	if err := b.fill(ctx, length-timed); err != nil {
		return s, err
	}
	began := time.Now()
	if err := b.fill(ctx, length); err != nil {
		return s, err
	}
	s.submit = time.Since(began) / time.Duration(timed)
	if s.restart, err = b.restart(ctx); err != nil {
		return s, err
	}
	resident, err := b.residentBytes()
	s.memory = (resident - emptyBytes) / float64(length)
	return s, err
}

// fill submits prompts from all clients until the queue has a length.
func (b *queueBench) fill(ctx context.Context, length int) error {
	var seed atomic.Int64
	seed.Store(int64(b.queued))
	g, ctx := errgroup.WithContext(ctx)
	for i := range queueClients {
		g.Go(func() error {
			client := &comfyClient{url: b.api.url, http: &http.Client{Transport: &http.Transport{}}}
			defer client.http.CloseIdleConnections()
			for n := seed.Add(1); n <= int64(length); n = seed.Add(1) {
				graph := strings.NewReplacer("SEED", fmt.Sprint(n), "STEPS", "20").Replace(comfyGraph)
				body := map[string]any{"prompt": json.RawMessage(graph), "client_id": fmt.Sprintf("%032x", i)}
				if err := client.call(ctx, http.MethodPost, "/api/prompt", body, nil); err != nil {
					return err
				}
			}
			return nil
		})
	}
	b.queued = length
	return g.Wait()
}

// restart kills the coordinator and returns the time until its API reports every accepted prompt.
func (b *queueBench) restart(ctx context.Context) (time.Duration, error) {
	began := time.Now()
	if err := b.cluster.Process(cluster.Coordinator).Kill(); err != nil {
		return 0, err
	}
	if err := b.cluster.Restart(ctx, cluster.Coordinator); err != nil {
		return 0, err
	}
	err := b.awaitLength(ctx, b.queued)
	return time.Since(began), err
}

// awaitLength waits until the given number of prompts are queued or running.
func (b *queueBench) awaitLength(ctx context.Context, length int) error {
	return b.await(ctx, fmt.Sprintf("a queue of %d prompts", length), func() bool {
		var status struct {
			Info struct {
				Remaining int `json:"queue_remaining"`
			} `json:"exec_info"`
		}
		return b.api.call(ctx, http.MethodGet, "/api/prompt", nil, &status) == nil && status.Info.Remaining == length
	})
}

func (b *queueBench) await(ctx context.Context, what string, isDone func() bool) error {
	ctx, cancel := context.WithTimeout(ctx, cluster.ReadyWithin)
	defer cancel()
	for !isDone() {
		if !backoff.Sleep(ctx, 10*time.Millisecond) {
			return fmt.Errorf("wait for %s: %w", what, ctx.Err())
		}
	}
	return nil
}

func (b *queueBench) residentBytes() (float64, error) {
	held, err := b.cluster.Process(cluster.Coordinator).HeldMemory()
	return float64(held), err
}
