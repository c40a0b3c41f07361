// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package harness has the options, the report and the timing method of all benchmarks.
//
// The benchmarks import it. It imports none of them.
package harness

import (
	"context"
	"embed"
	"regexp"
	"slices"

	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/internal/base/netns"
	"github.com/distorch/distorch/test/support/cluster"
)

// Options are the settings of a run. The flags of bench describe them.
type Options struct {
	Rounds  int
	Threads int
	Python  string
	Binary  string
	Dir     string // for large files
	Device  string // of bench gpu
	ComfyUI string // the folder of the ComfyUI to compare with
	Images  string // a glob pattern, for bench quality
	Logs    string // the folder in which bench evening keeps its logs
	Packs   string // the folder of the node packs that bench evening installs
	Script  string // the script of bench evening's sections script-*
	PCs     int    // the only household that bench evening measures; 0 is both
	Ring    int
	Scripts embed.FS // has the folder bench/python
	Parts   *regexp.Regexp
	Small   bool
	Only    *regexp.Regexp
	Page    bool // record the figures

	cleanups []func()
}

// AddCleanup registers a function that frees a resource which several sections share. It runs after the last section.
func (o *Options) AddCleanup(cleanup func()) { o.cleanups = append(o.cleanups, cleanup) }

// RunCleanups calls the functions of AddCleanup, the latest first.
func (o *Options) RunCleanups() {
	for _, cleanup := range slices.Backward(o.cleanups) {
		cleanup()
	}
	o.cleanups = nil
}

// Section is one group of figures.
type Section struct {
	Name  string
	Title string
	Run   func(context.Context, *Options, *Report) error
}

// StartCluster starts a coordinator and its members on loopback or, where
// bitsPerSecond is not 0, each on a host whose link has that rate.
func StartCluster(ctx context.Context, o *Options, models string, bitsPerSecond uint64, members ...cluster.Member) (*cluster.Cluster, error) {
	cfg := cluster.Config{Binary: o.Binary, Dir: o.Dir, Models: models}
	if bitsPerSecond > 0 {
		cfg.Network = netns.Options{Hosts: 1 + len(members), BitsPerSecond: bitsPerSecond}
	}
	return cluster.Start(ctx, cfg, members...)
}

// Gigabit is the rate of a home network, in bits per second.
const Gigabit = 1_000_000_000

// BestISA returns the fastest instruction set of this CPU.
func BestISA() isa.ISA { return slices.Max(isa.Supported()) }
