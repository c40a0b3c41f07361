// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
)

const (
	promptsPerSeed = 8
	batchSize      = 5
	trialTimeout   = 2 * time.Minute
	// submitInterval spreads the prompts, so that a fault can also hit a submission.
	submitInterval = 40 * time.Millisecond
)

// result is what one seed did.
type result struct {
	fault          string
	accepted, runs int
	took           time.Duration
}

// trial is the state of one seed.
type trial struct {
	*farm
	seed     uint64
	ends     endCounter
	accepted []*job            // the prompts that were answered with 200
	entries  map[string]string // each prompt's history entry when it was first seen
}

// try submits prompts, and in every third seed a batch too. It injects the seed's fault meanwhile.
func (f *farm) try(ctx context.Context, seed uint64) (result, error) {
	random := rand.New(rand.NewPCG(seed, 0)) //nolint:gosec // a seed must be repeatable
	chosen := faults()[seed%uint64(len(faults()))]
	r, began := result{fault: chosen.name}, time.Now()
	t := &trial{farm: f, seed: seed, ends: endCounter{ends: map[string]int{}}, entries: map[string]string{}}
	f.runs.Store(0)

	var socket sync.WaitGroup
	defer socket.Wait()
	ctx, cancel := context.WithTimeout(ctx, trialTimeout)
	defer cancel()
	socket.Go(func() { t.ends.follow(ctx, f.api, t.client()) })
	if err := t.submit(ctx, 0); err != nil { // this also waits until the farm has a worker
		return r, err
	}

	var group errgroup.Group
	if seed%3 == 0 {
		r.accepted += batchSize
		command, err := t.prepareBatch(ctx)
		if err != nil {
			return r, err
		}
		group.Go(command)
	}
	group.Go(func() error { return t.submitAndFollow(ctx) })
	sleepUpTo(ctx, random, 700*time.Millisecond)
	err := errors.Join(chosen.inject(ctx, f, random), group.Wait())
	if err == nil {
		err = t.check(ctx)
	}
	r.accepted, r.runs, r.took = r.accepted+len(t.accepted), int(f.runs.Load()), time.Since(began)
	return r, err
}

func (t *trial) client() string { return fmt.Sprint("seed-", t.seed) }

// job returns a prompt whose sampler seed no other prompt of the farm has.
func (t *trial) job(index int) *job { return &job{seed: 100*int(t.seed) + index} } //nolint:gosec // any seed will do

// submit sends a prompt until one is accepted. An attempt without an answer may run or not.
func (t *trial) submit(ctx context.Context, index int) error {
	j := t.job(index)
	body := fmt.Appendf(nil, `{"client_id": %q, "prompt": `+workflow+`}`, t.client(), j.seed)
	return retry(ctx, func() (err error) {
		if j.id, err = t.api.submit(ctx, body); err == nil {
			t.accepted = append(t.accepted, j)
		}
		return err
	})
}

// submitAndFollow submits the remaining prompts, and waits until all accepted ones are in the history.
func (t *trial) submitAndFollow(ctx context.Context) error {
	for i := 1; i < promptsPerSeed; i++ {
		sleep(ctx, submitInterval)
		if err := t.submit(ctx, i); err != nil {
			return err
		}
	}
	for _, j := range t.accepted {
		if err := retry(ctx, func() (err error) { t.entries[j.id], err = t.api.historyEntry(ctx, j.id); return err }); err != nil {
			return fmt.Errorf("prompt %s was lost: %w", j.id, err)
		}
	}
	return nil
}

// prepareBatch submits a batch, and returns a function that waits for it and checks its images.
func (t *trial) prepareBatch(ctx context.Context) (func() error, error) {
	file, out := filepath.Join(t.dir, "workflow.json"), filepath.Join(t.dir, t.client())
	if err := os.WriteFile(file, fmt.Appendf(nil, workflow, 0), 0o600); err != nil {
		return nil, err
	}
	first := t.job(promptsPerSeed).seed
	args := []string{"comfy", "submit", file, "--seeds", fmt.Sprintf("%d..%d", first, first+batchSize-1)}
	if _, err := t.cluster.Command(ctx, append(args, "--detach")...); err != nil {
		return nil, err
	}
	return func() error {
		// The command may start while the coordinator is down. Sending the batch again adds nothing.
		err := retry(ctx, func() error { _, err := t.cluster.Command(ctx, append(args, "--out", out)...); return err })
		images, _ := filepath.Glob(filepath.Join(out, "[0-9]*.png")) // the pattern is valid
		if err == nil && len(images) != batchSize {
			return fmt.Errorf("a batch of %d prompts delivered the images %v", batchSize, images)
		}
		for i, image := range images {
			content, missing := os.ReadFile(image)
			err = errors.Join(err, t.job(promptsPerSeed+i).checkImage(content, missing, false))
		}
		return err
	}, nil
}

// check waits for an empty queue, and then verifies that each accepted prompt ended once, with its image.
func (t *trial) check(ctx context.Context) error {
	err := t.api.awaitEmptyQueue(ctx)
	for _, j := range t.accepted {
		if problem := t.checkPrompt(ctx, j); problem != nil {
			err = errors.Join(err, fmt.Errorf("prompt %s: %w", j.id, problem))
		}
	}
	return err
}

func (t *trial) checkPrompt(ctx context.Context, j *job) error {
	id, now := j.id, ""
	if err := retry(ctx, func() (err error) { now, err = t.api.historyEntry(ctx, id); return err }); err != nil {
		return err
	}
	if ends := t.ends.count(id); ends > 1 || now != t.entries[id] {
		return fmt.Errorf("it ended twice (%d final messages); its history entry was\n%s\nand is\n%s", ends, t.entries[id], now)
	}
	var entry outcome
	if err := json.Unmarshal([]byte(now), &entry); err != nil || !entry.Status.Completed || len(entry.Outputs["8"].Images) != 1 {
		return fmt.Errorf("it did not end with one image: %s", now)
	}
	content, err := t.api.call(ctx, http.MethodGet, "/api/view?type=output&filename="+url.QueryEscape(entry.Outputs["8"].Images[0].Filename), nil)
	return j.checkImage(content, err, false)
}
