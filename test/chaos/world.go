// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/distorch/distorch/internal/base/netns"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/flux"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/test/chaos/internal/ramdisk"
	"github.com/distorch/distorch/test/support/cluster"
	"github.com/distorch/distorch/test/support/weights"
)

const (
	agentPort  = 7800
	deployment = "picture"
	// secondDeployment exists only in a setup that switches models.
	secondDeployment = "second"
	pixels           = 128
	textTokens       = 5
	steps            = 4 // of a picture; each has inputs of its own
)

// small is a FLUX that computes a step in a blink and yet needs two of the agents.
func small() flux.Model {
	return flux.Model{
		Channels: 16, Hidden: 512, Heads: 4, MLP: 2048, Context: 256, Vector: 64,
		Double: 3, Single: 6, Axes: []int64{16, 56, 56}, Guidance: true,
	}
}

// writeModels writes the checkpoints that dir lacks. The second model has other blocks and
// nearly the same size.
func writeModels(dir string) error {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	second := small()
	second.Double, second.Single = 2, 8
	for name, m := range map[string]flux.Model{deployment: small(), secondDeployment: second} {
		file := filepath.Join(dir, name+".safetensors")
		if _, err := os.Stat(file); err == nil {
			continue
		}
		if err := weights.Write(file, weights.Entries(m.Build(arch.Options{}), func(string) tensor.DType { return tensor.BF16 })); err != nil {
			return err
		}
	}
	return nil
}

// world is a running cluster of one setup, with the reference results of its deployments.
type world struct {
	setup        *setup
	c            *cluster.Cluster
	web          *cluster.Web
	coordinators int
	dir          string // of this cluster alone; close removes it
	disks        map[string]*ramdisk.Disk
	original     *cluster.Deployment // before the fault
	outages      map[string]int      // by node, since the coordinators started
	pilot        *pilot
	// picture is the digest of the latent that distorch run makes without a fault.
	picture string
	free    map[string]int64 // bytes of each node, with nothing deployed
	usage   map[string]usage // after the first picture
}

type worldConfig struct {
	binary, dir string
	memory      tensor.Bytes // see setups
	// coordinators: the second and third share the hosts of agents.
	coordinators int
	keepLogs     bool // of seeds that pass too
}

// models returns the folder that writeModels fills.
func (c worldConfig) models() string { return filepath.Join(c.dir, "models") }

func newWorld(ctx context.Context, cfg worldConfig, s *setup) (_ *world, err error) {
	w := &world{setup: s, coordinators: cfg.coordinators, disks: map[string]*ramdisk.Disk{}, outages: map[string]int{}}
	if w.dir, err = os.MkdirTemp(cfg.dir, "world-"); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, w.close())
		}
	}()
	w.c, err = cluster.Start(ctx, cluster.Config{
		Binary: cfg.binary, Dir: w.dir, Models: cfg.models(), Network: netns.Options{Hosts: s.clientHost() + 1},
		Coordinators: cfg.coordinators, Client: s.clientHost(),
		Env: []string{"DISTORCH_CHAOS_CLOCK=" + clockFile(w.dir), "DISTORCH_LOG_LEVEL=info", cluster.FixedRates},
		State: func(name string) (string, error) {
			d, err := ramdisk.New()
			if err != nil {
				return "", err
			}
			w.disks[name] = d
			return filepath.Join(d.Path(), "data"), nil
		},
	})
	if err != nil {
		return nil, err
	}
	for i, m := range s.agents {
		if err := w.c.Join(ctx, i+1, m); err != nil {
			return nil, err
		}
	}
	if w.web, err = w.c.Web(ctx); err != nil {
		return nil, err
	}
	return w, w.recordReferences(ctx)
}

// recordReferences deploys, and records the results and the state of the healthy cluster.
func (w *world) recordReferences(ctx context.Context) (err error) {
	if w.free, err = w.web.Nodes(ctx); err != nil {
		return err
	}
	if err := w.deploy(ctx); err != nil {
		return err
	}
	if _, err = w.ready(ctx, time.Minute); err != nil {
		return err
	}
	if w.pilot, err = newPilot(ctx, w.web, w.setup.deployments()); err != nil {
		return err
	}
	p, err := w.paint(ctx)
	if err != nil {
		return err
	}
	if err := p.finished(time.Minute, func() {}); err != nil {
		return err
	}
	w.picture = p.digest
	if w.original, err = w.status(ctx); err != nil {
		return err
	}
	if len(w.original.Participants()) < 2 {
		return fmt.Errorf("the plan is %s, but the faults need a plan on two nodes or more", w.original.Layout())
	}
	w.usage, err = w.measure()
	return err
}

func (w *world) host(name string) *netns.Host { return w.c.Network.Hosts()[w.c.HostOf(name)] }

// deploy creates the deployments and does not wait for them. An operator's deployment stays
// loaded while it is idle, so that its plan can be compared after a fault.
func (w *world) deploy(ctx context.Context) error {
	if !w.setup.switches {
		args := []string{"deploy", deployment, "--model", deployment, "--workload", fmt.Sprintf("%dx%[1]d,tokens=%d", pixels, textTokens)}
		_, err := w.c.Command(ctx, append(args, w.setup.flags...)...)
		return err
	}
	for _, name := range w.setup.deployments() {
		spec := fmt.Sprintf(`{"model":%q,"workload":{"width":%d,"height":%[2]d,"text_tokens":%d},"split":"layers"}`, name, pixels, textTokens)
		if _, err := w.web.Call(ctx, "PUT", "/v1/deployments/"+name, []byte(spec)); err != nil {
			return err
		}
	}
	return nil
}

func (w *world) undeploy(ctx context.Context) error {
	if _, err := w.c.Command(ctx, "undeploy", deployment); err != nil {
		return err
	}
	return until(ctx, backWithin, "the deployment is gone and its memory free", func(ctx context.Context) (bool, string) {
		_, err := w.status(ctx)
		var refused *cluster.Refusal
		if !errors.As(err, &refused) || refused.Status != 404 {
			return false, fmt.Sprint(err)
		}
		free, err := w.web.Nodes(ctx)
		return maps.Equal(free, w.free), fmt.Sprintf("free %v, %v before anything was deployed, %v", free, w.free, err)
	})
}

func (w *world) status(ctx context.Context) (*cluster.Deployment, error) {
	return w.web.Deployment(ctx, deployment)
}

// ready waits until all nodes are there and the deployment is ready. Where models switch, it
// may be evicted instead.
func (w *world) ready(ctx context.Context, within time.Duration) (s *cluster.Deployment, err error) {
	err = until(ctx, within, "all nodes and the deployment are ready", func(ctx context.Context) (bool, string) {
		there, err := w.web.Nodes(ctx)
		if err != nil || len(there) < len(w.setup.agents) {
			return false, fmt.Sprintf("nodes %v, %v", there, err)
		}
		if s, err = w.status(ctx); err != nil {
			return false, err.Error()
		}
		return s.State == "ready" || w.setup.switches && s.State == "evicted", s.String()
	})
	return s, err
}

// before is who sends the victim its work.
func (w *world) before(name string) string {
	if i := slices.Index(w.pilot.plan, name); i > 0 {
		return w.pilot.plan[i-1]
	}
	return cluster.Coordinator
}

// close ends the cluster; a process that ended by itself, or does not end when it
// is told to, is an error.
func (w *world) close() error {
	var errs []error
	if w.web != nil {
		w.web.Close()
	}
	if w.c != nil {
		errs = append(errs, w.c.Stop())
	}
	for _, d := range w.disks {
		errs = append(errs, d.Close())
	}
	return errors.Join(append(errs, os.RemoveAll(w.dir))...)
}

// until asks again and again whether something is so; what it last saw is in the
// error.
func until(ctx context.Context, within time.Duration, what string, is func(context.Context) (bool, string)) error {
	ctx, cancel := context.WithTimeout(ctx, within)
	defer cancel()
	tick := time.NewTicker(50 * time.Millisecond)
	defer tick.Stop()
	last := ""
	for {
		so, seen := is(ctx)
		if so {
			return nil
		}
		if last == "" || ctx.Err() == nil { // a question that the deadline cut short explains nothing
			last = seen
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("%s: not after %v; last: %s", what, within, last)
		case <-tick.C:
		}
	}
}
