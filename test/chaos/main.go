// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

// Command chaos injects faults into a cluster in every phase of an image, and compares the
// result with the same image without a fault. It checks that the output is bit-identical,
// that every request is answered in time, that messages name the failed node, and that
// nothing leaks. Afterwards the original plan must be back, with no node excluded.
//
// Each seed is one fault in one setup (see setups), on hosts in network namespaces. A journal
// records each seed, so that the next run continues after it. The logs of a failed seed are kept.
//
// Nothing imports it. It knows distorch by its commands and its HTTPS endpoint, as
// a user does.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/internal/base/netns"
	"github.com/distorch/distorch/model/tensor"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, os.Args[1:])
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "chaos:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, args []string) error {
	flags := flag.NewFlagSet("chaos", flag.ContinueOnError)
	binary := flags.String("distorch", filepath.FromSlash("bin/distorch-chaos"), "distorch `program` whose wall clock can be moved")
	seeds := flags.String("seeds", "1-37", "`seeds`, as 1-300 or 17")
	dir := flags.String("dir", filepath.FromSlash(".cache/chaos"), "`folder` for what is known of each seed, and for logs of those that failed")
	memory := flags.Int64("memory", 190, "`MB` for each agent of the setup \"layers\"")
	coordinators := flags.Int("coordinators", 1, "`number` of coordinators; with three the one that leads has the faults, or whose etcd does")
	clusters := flags.Int("clusters", 2, "`number` of setups that run at the same time")
	possible := flags.Bool("where-possible", false, "end well where this system or user cannot make network namespaces")
	keep := flags.Bool("keep-logs", false, "keep the logs of seeds that pass too")
	again := flags.Bool("again", false, "do seeds again that this build has passed")
	if err := flags.Parse(args); err != nil {
		if errors.Is(err, flag.ErrHelp) {
			return nil
		}
		return err
	}
	from, to, err := span(*seeds)
	if err != nil {
		return err
	}
	if *binary, err = filepath.Abs(*binary); err != nil {
		return err
	}
	if *dir, err = filepath.Abs(*dir); err != nil {
		return err
	}
	j, err := openJournal(*dir, *binary, *again)
	if err != nil {
		return err
	}
	cfg := worldConfig{binary: *binary, dir: *dir, memory: tensor.Bytes(*memory) * 1e6, coordinators: *coordinators, keepLogs: *keep}
	began := time.Now()
	if err := trials(ctx, cfg, j, from, to, max(1, *clusters)); *possible && errors.Is(err, netns.ErrUnsupported) {
		fmt.Println("chaos is left out:", err)
		return nil
	} else if err != nil {
		return err
	}
	var used syscall.Rusage // of all processes that have ended
	if err := syscall.Getrusage(syscall.RUSAGE_CHILDREN, &used); err != nil {
		return err
	}
	fmt.Printf("\n%d seeds in %.0f s, with %.0f s of CPU\n", len(j.fresh), time.Since(began).Seconds(), time.Duration(used.Utime.Nano()+used.Stime.Nano()).Seconds())
	return j.summary(os.Stdout, from, to)
}

// trials runs the seeds that the journal does not have, on up to clusters clusters at a time.
func trials(ctx context.Context, cfg worldConfig, j *journal, from, to uint64, clusters int) error {
	all := groupBySetup(from, to, setups(cfg.memory), j.passed)
	if len(all) == 0 {
		return nil
	}
	if err := writeModels(cfg.models()); err != nil {
		return err
	}
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(clusters)
	for _, series := range all {
		group.Go(func() error { return runSeries(ctx, cfg, j, series) })
	}
	return group.Wait()
}

// runSeries runs trials of one setup in order on one cluster, so that leaks add up. It starts a new
// cluster after a trial that leaves the old one unusable.
func runSeries(ctx context.Context, cfg worldConfig, j *journal, series []trial) (err error) {
	var w *world
	leave := func() error {
		if w == nil {
			return nil
		}
		err := w.close()
		w = nil
		return err
	}
	defer func() { err = errors.Join(err, leave()) }()
	for _, t := range series {
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if w == nil {
			began := time.Now()
			if w, err = newWorld(ctx, cfg, t.setup); err != nil {
				return fmt.Errorf("setup %q: %w", t.setup.name, err)
			}
			fmt.Printf("setup %q is ready after %.1f s: %s; a forward takes %v\n", t.setup.name, time.Since(began).Seconds(), w.original.Layout(), w.pilot.typical.Round(time.Millisecond))
		}
		r, sound := w.try(ctx, t)
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if len(r.Wrong) > 0 {
			r.Seen = r.story.brief()
		}
		if len(r.Wrong) > 0 || cfg.keepLogs {
			w.keepLogs(j.folder(t.seed), r)
		}
		if !sound {
			if err := leave(); err != nil {
				r.wrong("the cluster was ended: %v", err)
			}
		}
		if err := j.add(r); err != nil {
			return err
		}
		fmt.Println(r)
	}
	return nil
}

// keepLogs writes what was seen and what the processes said to a folder.
func (w *world) keepLogs(dir string, r *record) {
	_ = os.RemoveAll(dir)
	if err := os.MkdirAll(dir, 0o755); err != nil {
		r.wrong("keep the logs: %v", err)
		return
	}
	files := map[string]string{"story.txt": strings.Join(append(r.story.lines, r.Wrong...), "\n") + "\n"}
	for _, p := range w.c.Processes() {
		text, err := os.ReadFile(p.Log)
		if err != nil {
			r.wrong("keep the logs: %v", err)
		}
		files[p.Name+".log"] = string(text)
	}
	for name, text := range files {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644); err != nil {
			r.wrong("keep the logs: %v", err)
		}
	}
}
