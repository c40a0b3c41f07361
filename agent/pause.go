// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/agent/internal/sharing"
	"github.com/distorch/distorch/internal/base/pausefile"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	// pausePollInterval is how often the agent looks for the owner's request.
	pausePollInterval = time.Second
	// announceTimeout is how long unloading waits for the pause to be stored. A coordinator that knows of the pause
	// does not take the freed stages for a failure.
	announceTimeout = time.Second
)

// Sharing configures how an agent shares its PC with the owner. The zero value never pauses.
type Sharing struct {
	DataDir    string // in which `distorch pause` leaves its request
	AutoPause  bool   // pause while another program uses a GPU
	ComfyPorts []int  // loopback ports on which the owner's ComfyUI may listen
	KeepAwake  bool   // prevent sleep during work
	// UnloadComfyUI allows asking the owner's idle ComfyUI to unload its models when the cluster needs the memory.
	UnloadComfyUI bool
	// BesideClient is true if a client of the cluster is known to run on this PC, even before it reports that.
	BesideClient bool
	// RecordWork keeps a file in DataDir that says what the devices do, for the setup manager's screen.
	RecordWork bool
	// WatchGPUs replaces nvidia-smi, for tests. It may be nil.
	WatchGPUs func(ctx context.Context, report func(uuid string, percent int, used tensor.Bytes)) error
}

// pauser runs the loader while the node is not paused. It never waits long for the coordinator.
type pauser struct {
	agent      *Agent
	dir        pausefile.Dir
	gpus       []sharing.GPU
	uses       chan gpuUse // the owner's uses of the GPUs
	mayPause   atomic.Bool // automatically
	isWatching atomic.Bool // for the owner's programs
	latest     atomic.Pointer[sharing.Pause]
}

// serveUnlessPaused follows the plans, except during a pause. When ctx ends it frees all stages.
func (a *Agent) serveUnlessPaused(ctx context.Context) error {
	p := &pauser{agent: a, dir: pausefile.Dir(a.cfg.Sharing.DataDir), gpus: a.listGPUs()}
	p.uses = make(chan gpuUse, len(p.gpus)+1)
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { p.followClientMachines(ctx, g); return nil })
	g.Go(func() error { p.run(ctx, g); return nil })
	return g.Wait()
}

// initialPause returns the pause with which the node registers, or nil.
func (a *Agent) initialPause() *pb.NodePause {
	return pauseToProto(new(sharing.Policy).Step(sharing.Input{Now: time.Now(), IsRequested: pausefile.Dir(a.cfg.Sharing.DataDir).IsRequested()}))
}

func pauseToProto(p sharing.Pause) *pb.NodePause {
	if p.Cause == "" {
		return nil
	}
	return &pb.NodePause{Cause: p.Cause, Detail: p.Detail, SinceUnix: p.Since.Unix(), Finishing: p.IsFinishing}
}

// run feeds the policy and applies its decisions until ctx ends.
func (p *pauser) run(ctx context.Context, g *errgroup.Group) {
	a, tick := p.agent, time.NewTicker(pausePollInterval)
	defer tick.Stop()
	policy := sharing.NewPCPolicy(p.gpus)
	var use gpuUse
	plans := task{run: a.followPlans}
	for ctx.Err() == nil {
		_, runsChanged := a.serve.Idle()
		open, ended := a.serve.CountRuns()
		in := sharing.Input{Now: time.Now(), IsRequested: p.dir.IsRequested(), IsExempt: !p.mayPause.Load(), Use: use.Status, OpenRuns: open, EndedRuns: ended}
		in.IgnoresGames = p.dir.IgnoresGames()
		pause, gpuPauses := policy.Step(sharing.PCInput{
			Input: in, UsedGPUs: use.gpus, LoadedGPUs: a.listLoadedGPUs(), IsUnwatched: !p.isWatching.Load(),
		})
		hasGPUChanged := a.setOtherUses(gpuPauses, !in.IsExempt && pause.Cause == "")
		a.pauseGuests(pause.Cause != "")
		if before := p.latest.Swap(&pause); before == nil || *before != pause {
			if pause.Cause != "" {
				a.log.Info("node paused", "reason", pause.Detail, "finishing", pause.IsFinishing)
			} else if before != nil {
				a.log.Info("node resumed")
			}
			p.announce(ctx, g)
			a.serve.SetPaused(pause.Cause != "")
			plans.setRunning(ctx, g, !pause.IsUnloaded())
			if pause.IsUnloaded() {
				a.forgetPlans(ctx)
			}
			if err := p.dir.WriteStatus(pause.Status); err != nil {
				a.log.Warn("cannot record the pause status, so `distorch pause` gets no confirmation", "error", err)
			}
		} else if hasGPUChanged {
			p.announce(ctx, g)
		}
		if use = (gpuUse{}); !pause.IsFinishing {
			runsChanged = nil
		}
		select {
		case use = <-p.uses:
		case <-runsChanged:
		case <-tick.C:
		case <-ctx.Done():
		}
	}
}

// announce puts the latest pause into the node's record. After announceTimeout the write continues in g.
func (p *pauser) announce(ctx context.Context, g *errgroup.Group) {
	wait, done := context.WithTimeout(ctx, announceTimeout)
	g.Go(func() error {
		defer done()
		p.agent.publish(ctx, func(r *pb.NodeRecord) { r.Pause = pauseToProto(*p.latest.Load()) })
		p.agent.publishLost(ctx)
		return nil
	})
	<-wait.Done()
}

// task is a goroutine that can be stopped and started again. It is not safe for concurrent use.
type task struct {
	run     func(context.Context) error
	cancel  context.CancelFunc // nil while it is stopped
	running sync.WaitGroup
}

// setRunning starts the task in g, or stops it and waits for its end.
func (t *task) setRunning(ctx context.Context, g *errgroup.Group, shouldRun bool) {
	switch {
	case shouldRun && t.cancel == nil:
		ctx, t.cancel = context.WithCancel(ctx)
		t.running.Add(1)
		g.Go(func() error {
			defer t.running.Done()
			return t.run(ctx)
		})
	case !shouldRun && t.cancel != nil:
		t.cancel()
		t.running.Wait()
		t.cancel = nil
	}
}
