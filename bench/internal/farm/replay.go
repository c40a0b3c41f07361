// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net"
	"net/http"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/distorch/distorch/bench/internal/farmsim"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/farm/queueview"
	"github.com/distorch/distorch/internal/testing/cluster"
	"github.com/distorch/distorch/internal/testing/comfyworker"
)

const (
	// replaySecond is how long a simulated second takes on the scripted workers.
	replaySecond = 100 * time.Millisecond
	// replayBursts includes the first burst, from which the scheduler learns and which is not measured.
	replayBursts = 8
	// maxBurst separates the seeds of bursts. A prompt's seed is burst*maxBurst + its index.
	maxBurst = 100
)

// MeasureReplay runs a case of the simulation through a coordinator process, on scripted workers
// that sleep for the simulated durations.
func MeasureReplay(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Minute)
	defer cancel()
	replay, err := farmsim.NewReplay(replayBursts)
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp(o.Dir, "replay-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	l, err := new(net.ListenConfig).Listen(ctx, "tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	if err := l.Close(); err != nil {
		return err
	}
	c, err := cluster.Start(ctx, cluster.Config{Binary: o.Binary, Dir: dir, Env: []string{"DISTORCH_COMFY_LISTEN=" + l.Addr().String()}})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	for i, speed := range replay.Workers {
		w, err := comfyworker.Start(comfyworker.Config{Files: comfyFiles(), Node: replayNode(replay, speed)})
		if err != nil {
			return err
		}
		defer w.Kill()
		if _, err := c.Command(ctx, "comfy", "add", w.URL(), "--name", fmt.Sprint("worker-", i)); err != nil {
			return err
		}
	}
	if err := awaitIdleWorkers(ctx, c, len(replay.Workers)); err != nil {
		return err
	}
	return measureReplay(ctx, r, replay, "http://"+l.Addr().String())
}

func awaitIdleWorkers(ctx context.Context, c *cluster.Cluster, want int) error {
	for delay := (backoff.Retry{First: 50 * time.Millisecond, Max: time.Second}); ; {
		var q queueview.Queue
		if err := c.Query(ctx, &q, "comfy", "queue"); err != nil {
			return err
		}
		idle := 0
		for _, w := range q.Workers {
			if w.State == queueview.WorkerIdle {
				idle++
			}
		}
		if idle == want {
			return nil
		}
		if !delay.Wait(ctx) {
			return fmt.Errorf("%d of %d workers answered: %w", idle, want, context.Cause(ctx))
		}
	}
}

// replayNode returns the script of one worker. It loads the model for its first prompt of each burst.
func replayNode(replay farmsim.Replay, speed farmsim.ReplayWorker) func(context.Context, comfyworker.Node, int) error {
	var factor float64
	var due time.Time // sleeping until a deadline keeps the timers' delays from adding up
	loadedFor := -1
	return func(ctx context.Context, n comfyworker.Node, step int) error {
		seconds := 0.0
		switch {
		case n.Class == "KSampler" && step == 1:
			seed, err := strconv.Atoi(string(n.Inputs["seed"]))
			if err != nil {
				return err
			}
			due, factor, seconds = time.Now(), replay.Bursts[seed/maxBurst].Factors[seed%maxBurst], speed.Rest/2+speed.Step
			if loadedFor != seed/maxBurst {
				loadedFor, seconds = seed/maxBurst, seconds+speed.Load
			}
		case n.Class == "KSampler":
			seconds = speed.Step
		case n.Class == "VAEDecode":
			seconds = speed.Rest / 2
		}
		due = due.Add(time.Duration(seconds * factor * float64(replaySecond)))
		select {
		case <-time.After(time.Until(due)):
		case <-ctx.Done():
		}
		return nil
	}
}

func measureReplay(ctx context.Context, r *harness.Report, replay farmsim.Replay, url string) error {
	client, err := newComfyClient(ctx, url, "replay")
	if err != nil {
		return err
	}
	defer client.conn.CloseNow() //nolint:errcheck // the figures are complete
	var measured, simulated, baseline float64
	for i, burst := range replay.Bursts {
		if err := client.call(ctx, http.MethodPost, "/api/free", map[string]bool{"unload_models": true}, nil); err != nil {
			return err
		}
		began := time.Now()
		for j := range burst.Factors {
			graph := strings.NewReplacer("SEED", fmt.Sprint(i*maxBurst+j), "STEPS", fmt.Sprint(replay.Steps)).Replace(comfyGraph)
			if err := client.call(ctx, http.MethodPost, "/api/prompt", map[string]any{"prompt": json.RawMessage(graph), "client_id": client.id}, nil); err != nil {
				return err
			}
		}
		all, err := client.listen(ctx, len(burst.Factors), func(int) {})
		if err != nil {
			return err
		}
		for id, h := range all {
			if h.ends != h.successes {
				return fmt.Errorf("prompt %s failed", id)
			}
		}
		if i > 0 {
			measured, simulated, baseline = measured+float64(time.Since(began))/float64(replaySecond), simulated+burst.Simulated, baseline+burst.Baseline
		}
	}
	n := float64(len(replay.Bursts) - 1)
	r.Figure("home, 4 at once: deviation from the simulation", math.Abs(measured/simulated-1), harness.Target{Want: 0.15, IsMax: true},
		"means of %.0f bursts at ten times the speed: %.1f s measured, %.1f s simulated, %.1f s simulated for the baseline", n, measured/n, simulated/n, baseline/n)
	return nil
}
