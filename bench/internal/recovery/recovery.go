// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package recovery measures failure detection, failover, and the start and restart of a cluster.
//
// Only the command bench imports it.
package recovery

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/bench/internal/forwards"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/netns"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/test/support/cluster"
	"github.com/distorch/distorch/test/support/weights"
)

const (
	lostHidden  = 1024
	lostSingle  = 31 // blocks; with one double block 1 GB in bf16
	lostPixels  = 128
	lostText    = 16
	lostMemory  = tensor.Bytes(900e6)
	noticeDead  = 500 * time.Millisecond
	noticeStill = 2 * time.Second
	backWithin  = 2 * time.Minute
)

// network is a cluster on hosts of its own whose agents have one thread.
func network(ctx context.Context, o *harness.Options, models string, members ...cluster.Member) (*cluster.Cluster, error) {
	binary, err := filepath.Abs(o.Binary)
	if err != nil {
		return nil, err
	}
	calibrated := filepath.Join(o.Dir, "calibrated")
	if err := cluster.Calibrate(ctx, binary, calibrated); err != nil {
		return nil, err
	}
	return cluster.Start(ctx, cluster.Config{Binary: binary, Dir: o.Dir, Models: models, Calibrated: calibrated, Network: netns.Options{Hosts: 1 + len(members)}}, members...)
}

// ready waits until a deployment is, with all nodes there.
func ready(ctx context.Context, w *cluster.Web, name string, nodes int) (d *cluster.Deployment, err error) {
	ctx, cancel := context.WithTimeout(ctx, backWithin)
	defer cancel()
	for {
		there, nodesErr := w.Nodes(ctx)
		d, err = w.Deployment(ctx, name)
		if err = errors.Join(err, nodesErr); err == nil && d.State == "ready" && len(there) == nodes {
			return d, nil
		}
		if ctx.Err() != nil {
			return nil, fmt.Errorf("%s is not ready in %v: %v, nodes %v: %w", name, backWithin, d, there, errors.Join(err, ctx.Err()))
		}
		backoff.Sleep(ctx, 20*time.Millisecond)
	}
}

// loadedIn is how long the nodes of a deployment loaded, together.
func loadedIn(ctx context.Context, c *cluster.Cluster, deployment string) (all time.Duration, err error) {
	out, err := c.Command(ctx, "events", "--last", "2000", "-o", "json")
	for line := range bytes.Lines(out) {
		var e struct {
			Kind, Deployment string
			Seconds          float64
		}
		if err := json.Unmarshal(line, &e); err != nil {
			return 0, fmt.Errorf("distorch events: %w", err)
		}
		if e.Kind == "weights_loaded" && e.Deployment == deployment {
			all += time.Duration(e.Seconds * float64(time.Second))
		}
	}
	if err == nil && all == 0 {
		err = fmt.Errorf("no node tells that it loaded deployment %s", deployment)
	}
	return all, err
}

// about is where the cluster says how long it takes.
var about = regexp.MustCompile(`about [0-9.]+ (ms|s|min)`)

// MeasureLoss compares a step whose machine is lost with its lower bound: detection, loading the missing blocks
// at the measured rate, and the step itself.
func MeasureLoss(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	models, err := os.MkdirTemp(o.Dir, "models-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(models)
	f := synthetic.Flux(lostHidden, lostHidden/128, 1, lostSingle)
	file := filepath.Join(models, "lost.safetensors")
	if err := weights.Write(file, weights.Entries(f.Build(arch.Options{}), func(string) tensor.DType { return tensor.BF16 })); err != nil {
		return err
	}
	info, err := os.Stat(file)
	if err != nil {
		return err
	}
	var members []cluster.Member
	for _, name := range []string{"a", "b", "c", "d"} {
		members = append(members, cluster.Member{Name: name, Threads: 1, Memory: lostMemory})
	}
	c, err := network(ctx, o, models, members...)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	w, err := c.Web(ctx)
	if err != nil {
		return err
	}
	defer w.Close()
	if _, err := c.Command(ctx, "deploy", "lost", "--model", "lost", "--workload", fmt.Sprintf("%dx%[1]d,tokens=%d", lostPixels, lostText), "--fit", "strict"); err != nil {
		return err
	}
	d, err := ready(ctx, w, "lost", len(members))
	if err != nil {
		return err
	}
	loading, err := loadedIn(ctx, c, "lost")
	if err != nil {
		return err
	}
	rate := float64(info.Size()) / loading.Seconds() // of one node
	r.Note("%v on %s, loaded at %.0f MB/s by each", tensor.Bytes(info.Size()), strings.Join(d.Nodes(), " and "), rate/1e6)
	l := &loss{c: c, w: w, nodes: len(members), ask: forwards.NewFluxRequest("lost", f, lostPixels, lostText, tensor.F32), rate: rate, size: float64(info.Size())}
	if l.digest, err = l.ask.Prepare(ctx, w); err != nil {
		return err
	}
	for _, way := range []struct {
		name        string
		begin       func(*cluster.Process) error
		end         func(ctx context.Context, name string) error
		noticeAfter time.Duration
	}{
		{"killed", (*cluster.Process).Kill, c.Restart, noticeDead},
		{"frozen", (*cluster.Process).Freeze, func(_ context.Context, name string) error { return c.Process(name).Thaw() }, noticeStill},
	} {
		var took, must []time.Duration
		var said []string
		for range o.Rounds {
			t, err := l.lose(ctx, way.begin, way.end)
			if err != nil {
				return fmt.Errorf("%s: %w", way.name, err)
			}
			took, must, said = append(took, t.took), append(must, way.noticeAfter+t.load+t.step), append(said, t.said)
		}
		r.Figure("a step whose machine is "+way.name+" ÷ forecast", harness.MedianRatio(must, took), harness.Target{Want: 1.2, IsMax: true}, "%s; forecast: detection %v, with loading and computing %s; the cluster said loading takes %s",
			harness.Seconds(harness.Median(took)), way.noticeAfter, harness.Seconds(harness.Median(must)), cmp.Or(said[len(said)/2], "under a second"))
	}
	return nil
}

// loss is a deployment that loses machines.
type loss struct {
	c      *cluster.Cluster
	w      *cluster.Web
	nodes  int
	ask    forwards.Request
	digest string
	rate   float64 // bytes per second of one node
	size   float64 // bytes
	step   int
}

// lostStep is one step whose machine was lost in its middle.
type lostStep struct {
	took, step, load time.Duration // from the loss; without one; of what was lost
	said             string        // how long it takes, by the cluster
}

func (l *loss) lose(ctx context.Context, begin func(*cluster.Process) error, end func(context.Context, string) error) (s lostStep, err error) {
	d, err := ready(ctx, l.w, "lost", l.nodes)
	if err != nil {
		return s, err
	}
	for range 2 {
		l.step++
		if s.step, _, err = l.ask.Forward(ctx, l.w, l.digest, "lost", l.step, 0); err != nil {
			return s, err
		}
	}
	last := d.Plan[len(d.Plan)-1]
	s.load = time.Duration(l.size * float64(last.Blocks) / (1 + lostSingle) / l.rate * float64(time.Second))
	answered := make(chan error, 1)
	l.step++
	go func() {
		_, _, err := l.ask.Forward(ctx, l.w, l.digest, "lost", l.step, 0)
		answered <- err
	}()
	backoff.Sleep(ctx, s.step/2)
	lost := time.Now()
	if err := begin(l.c.Process(last.Node)); err != nil {
		return s, err
	}
	for done := false; !done; {
		select {
		case err = <-answered:
			s.took, done = time.Since(lost), true
		case <-time.After(20 * time.Millisecond):
			if d, err := l.w.Deployment(ctx, "lost"); err == nil && s.said == "" {
				s.said = about.FindString(d.Message)
			}
		}
	}
	return s, errors.Join(err, end(context.WithoutCancel(ctx), last.Node))
}

const suspectFor = 10 * time.Minute

// suspected is how often a node was taken for unreachable or lost, as the coordinator tells.
func suspected(ctx context.Context, c *cluster.Cluster) (int, error) {
	out, err := c.Command(ctx, "events", "--last", "2000", "-o", "json")
	return bytes.Count(out, []byte(`"change":"unreachable"`)) + bytes.Count(out, []byte(`"change":"left"`)), err
}

// MeasureSuspicion counts healthy nodes that are reported lost while every core is busy.
func MeasureSuspicion(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	models, err := filepath.Abs("demo")
	if err != nil {
		return err
	}
	const agents = 4
	var members []cluster.Member
	for i := range agents {
		members = append(members, cluster.Member{Name: fmt.Sprint("n", i), Threads: 1, Memory: 1e9})
	}
	c, err := network(ctx, o, models, members...)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	w, err := c.Web(ctx)
	if err != nil {
		return err
	}
	defer w.Close()
	if _, err := c.Command(ctx, "deploy", "demo", "--wait", "--model", "demo", "--workload", "64x64,tokens=5", "--pin", "n0=2,n1=2,n2=2"); err != nil {
		return err
	}
	if _, err := ready(ctx, w, "demo", agents); err != nil {
		return err
	}
	before, err := suspected(ctx, c)
	if err != nil {
		return err
	}
	busy, idle := context.WithCancel(ctx)
	defer idle()
	for range runtime.NumCPU() {
		go func() {
			for busy.Err() == nil { // computes nothing, all the time
			}
		}()
	}
	pictures := 0
	for began := time.Now(); time.Since(began) < suspectFor && ctx.Err() == nil; {
		if _, err := c.Command(ctx, "run", "demo", "--prompt", "large red circle on blue", "--steps", "4", "--out", filepath.Join(o.Dir, "a.png")); err != nil {
			return err
		}
		pictures++
	}
	after, err := suspected(ctx, c)
	if err != nil {
		return err
	}
	r.Ratio("nodes wrongly reported lost", float64(after-before), "in %v with %d busy threads beside the cluster; %d images were made meanwhile", suspectFor, runtime.NumCPU(), pictures)
	return ctx.Err()
}

const (
	movingDeployments = 200
	movedWithin       = 30 * time.Second
)

// deployments counts those that are ready on a node, and those that are refused
// with the reason.
func deployments(ctx context.Context, w *cluster.Web, on func([]string) bool) (ready, refused int, err error) {
	out, err := w.Call(ctx, "GET", "/v1/deployments", nil)
	if err != nil {
		return 0, 0, err
	}
	var all struct{ Deployments []cluster.Deployment }
	if err := json.Unmarshal(out, &all); err != nil {
		return 0, 0, err
	}
	for _, d := range all.Deployments {
		switch {
		case d.State == "ready" && on(d.Nodes()):
			ready++
		case d.State == "infeasible":
			refused++
		}
	}
	return ready, refused, nil
}

// MeasureMoving kills the machine that has 200 deployments.
func MeasureMoving(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	models, err := filepath.Abs("demo")
	if err != nil {
		return err
	}
	c, err := network(ctx, o, models, cluster.Member{Name: "a", Threads: 1, Memory: 5e9})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	w, err := c.Web(ctx)
	if err != nil {
		return err
	}
	defer w.Close()
	for i := range movingDeployments {
		// An operator deploys them, because idle deployments of clients are unloaded instead of moved.
		if _, err := c.Command(ctx, "deploy", fmt.Sprint("d", i), "--model", "demo", "--workload", "64x64,tokens=5"); err != nil {
			return err
		}
	}
	until := func(node string) (ready, refused int, took time.Duration, err error) {
		began := time.Now()
		for ready+refused < movingDeployments && time.Since(began) < backWithin {
			backoff.Sleep(ctx, 100*time.Millisecond)
			if ready, refused, err = deployments(ctx, w, func(on []string) bool { return slices.Contains(on, node) }); err != nil {
				return 0, 0, 0, err
			}
		}
		return ready, refused, time.Since(began), nil
	}
	if ready, _, _, err := until("a"); err != nil || ready < movingDeployments {
		return fmt.Errorf("%d of %d deployments are ready: %w", ready, movingDeployments, err)
	}
	if err := c.Join(ctx, 0, cluster.Member{Name: "b", Threads: 1, Memory: 5e9}); err != nil {
		return err
	}
	before, err := c.Process(cluster.Coordinator).CPUTime()
	if err != nil {
		return err
	}
	if err := c.Process("a").Kill(); err != nil {
		return err
	}
	ready, refused, took, err := until("b")
	if err != nil {
		return err
	}
	after, err := c.Process(cluster.Coordinator).CPUTime()
	if err != nil {
		return err
	}
	r.Ratio(fmt.Sprintf("%d deployments of a killed machine ÷ %v", movingDeployments, movedWithin), took.Seconds()/movedWithin.Seconds(),
		"%s; %d are ready on the other, %d refused; %s of the coordinator's CPU", harness.Seconds(took), ready, refused, harness.Seconds(after-before))
	return c.Restart(ctx, "a")
}

const (
	watchedAgents      = 64
	watchedDeployments = 20
)

// MeasureWatching measures the resource use of an idle coordinator.
func MeasureWatching(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	models, err := filepath.Abs("demo")
	if err != nil {
		return err
	}
	var members []cluster.Member
	for i := range watchedAgents {
		members = append(members, cluster.Member{Name: fmt.Sprint("n", i), Threads: 1, Memory: 200e6})
	}
	c, err := network(ctx, o, models, members...)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	for i := range watchedDeployments {
		if _, err := c.Command(ctx, "deploy", fmt.Sprint("d", i), "--wait", "--model", "demo", "--workload", "64x64,tokens=5"); err != nil {
			return err
		}
	}
	backoff.Sleep(ctx, idleFor) // what follows a start is over
	p := c.Process(cluster.Coordinator)
	before, err := p.CPUTime()
	if err != nil {
		return err
	}
	began := time.Now()
	backoff.Sleep(ctx, 2*idleFor)
	after, err := p.CPUTime()
	if err != nil {
		return err
	}
	held, err := p.HeldMemory()
	share := (after - before).Seconds() / time.Since(began).Seconds()
	r.Ratio(fmt.Sprintf("coordinator of %d idle agents, a core ÷ 3 %%", watchedAgents), share/0.03, "%.2f %%, %d deployments, %v", 100*share, watchedDeployments, held)
	return err
}
