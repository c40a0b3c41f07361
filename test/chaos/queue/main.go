// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

// Command queue injects faults while ComfyUI's API has prompts queued and running, and checks that
// no accepted prompt is lost or ends twice, and that no delivered image is wrong.
//
// Each seed is one process fault at a random moment, and one file fault. The coordinator is a real
// process on loopback, and the workers are scripted. Several farms run side by side, because a seed mostly waits.
//
// Nothing imports it. It knows distorch by its commands and by ComfyUI's API, as a user does.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
)

func main() {
	binary := flag.String("distorch", "bin/distorch", "distorch `program`")
	first := flag.Uint64("first", 1, "first `seed`")
	last := flag.Uint64("last", 200, "last `seed`")
	farms := flag.Int("farms", 4, "`number` of farms that run at the same time")
	kind := flag.String("faults", "all", "`kind` of faults: process, file or all")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, *binary, *kind, *first, *last, *farms)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "queue chaos:", err)
		os.Exit(1)
	}
}

// totals sums the results of all seeds. It is safe for concurrent use.
type totals struct {
	mu                             sync.Mutex
	faults, failed, accepted, runs int
}

func (t *totals) add(seed uint64, r result, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.faults++
	t.accepted += r.accepted
	t.runs += r.runs
	if err != nil {
		t.failed++
		fmt.Printf("seed %d, %s: FAILED: %v\n", seed, r.fault, err)
		return
	}
	fmt.Printf("seed %d, %s: %d prompts passed after %d runs, in %.1f s\n", seed, r.fault, r.accepted, r.runs, r.took.Seconds())
}

func run(ctx context.Context, binary, kind string, first, last uint64, farms int) error {
	if first > last || last-first >= 1e6 || farms < 1 {
		return fmt.Errorf("-first %d -last %d -farms %d: want up to a million seeds, and at least one farm", first, last, farms)
	}
	if kind != "all" && kind != "process" && kind != "file" {
		return fmt.Errorf("-faults %s: want process, file or all", kind)
	}
	seeds, fileSeeds := queueSeeds(first, last, kind != "file"), queueSeeds(first, last, kind != "process")
	var sum totals
	began := time.Now()
	group, ctx := errgroup.WithContext(ctx)
	for range farms {
		group.Go(func() error {
			for len(seeds) > 0 {
				if err := trySeeds(ctx, binary, seeds, &sum); err != nil {
					return err
				}
			}
			return tryFileSeeds(ctx, binary, fileSeeds, &sum)
		})
	}
	if err := group.Wait(); err != nil {
		return err
	}
	fmt.Printf("\n%d faults in %.0f s: %d failed; %d accepted prompts, %d runs on workers\n", sum.faults, time.Since(began).Seconds(), sum.failed, sum.accepted, sum.runs)
	if sum.failed > 0 {
		return errors.New("some seeds failed; repeat one with -first N -last N")
	}
	return nil
}

// queueSeeds returns a closed channel that holds the seeds, if they are wanted.
func queueSeeds(first, last uint64, isWanted bool) <-chan uint64 {
	seeds := make(chan uint64, last-first+1)
	for seed := first; isWanted && seed <= last; seed++ {
		seeds <- seed
	}
	close(seeds)
	return seeds
}

// tryFileSeeds runs file faults until there are no seeds left.
func tryFileSeeds(ctx context.Context, binary string, seeds <-chan uint64, sum *totals) error {
	for seed := range seeds {
		r, err := tryFiles(ctx, binary, seed)
		switch {
		case ctx.Err() != nil:
			return context.Cause(ctx)
		case errors.Is(err, errSkipped):
			fmt.Printf("seed %d, %s: %v\n", seed, r.fault, err)
		default:
			sum.add(seed, r, err)
		}
	}
	return nil
}

// trySeeds runs process faults on one new farm, until there are none left or one has failed.
func trySeeds(ctx context.Context, binary string, seeds <-chan uint64, sum *totals) error {
	f, err := startFarm(ctx, binary, false)
	if err != nil {
		return err
	}
	defer f.stop()
	for seed := range seeds {
		r, err := f.try(ctx, seed)
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if err != nil {
			sum.add(seed, r, fmt.Errorf("%w\nthe end of the coordinator's log:\n%s", err, f.logTail()))
			break
		}
		sum.add(seed, r, nil)
	}
	return nil
}
