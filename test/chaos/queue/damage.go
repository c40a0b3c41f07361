// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"

	"github.com/distorch/distorch/test/support/cluster"
)

// blobFilter selects blobs by their path and their decompressed content.
type blobFilter func(path string, content []byte) bool

func isEqualTo(want []byte) blobFilter {
	return func(_ string, content []byte) bool { return bytes.Equal(content, want) }
}

func hasSeed(seed int) blobFilter {
	return func(_ string, content []byte) bool { return bytes.Contains(content, []byte(strconv.Itoa(seed))) }
}

// meaningfulDigit matches a seed or a result's name. With another last digit, the blob still parses.
var meaningfulDigit = regexp.MustCompile(`"seed":\s*\d+|98765\d{4}|chaos_\d+`)

// damage deletes, empties, truncates or corrupts the matching blobs in a folder of the store. It is an
// error if there is none, so that a new layout of the store cannot disable a fault.
func (t *fileTrial) damage(folder string, matches blobFilter) error {
	how, count := t.random.IntN(5), 0
	err := filepath.WalkDir(filepath.Join(t.dataDir, "comfy", folder), func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		blob, err := os.ReadFile(path)
		if err != nil || !matches(path, decompress(blob)) {
			return err
		}
		count++
		switch how {
		case 0:
			return os.Remove(path)
		case 1:
			blob = nil
		case 2:
			blob = blob[:len(blob)/2]
		default:
			at := t.random.IntN(len(blob))
			if all := meaningfulDigit.FindAllIndex(blob, -1); all != nil {
				at = all[t.random.IntN(len(all))][1] - 1
			}
			blob[at] ^= 1
		}
		return os.WriteFile(path, blob, 0o600)
	})
	if err == nil && count == 0 {
		err = fmt.Errorf("the fault found no blob to damage in %s", folder)
	}
	return err
}

func decompress(blob []byte) []byte {
	if z, err := gzip.NewReader(bytes.NewReader(blob)); err == nil {
		if content, err := io.ReadAll(z); err == nil {
			return content
		}
	}
	return blob
}

// whileStopped applies damage between a stop and a start of the coordinator, so that no cache hides it.
func (t *fileTrial) whileStopped(ctx context.Context, apply func() error) error {
	return errors.Join(t.coordinator().Stop(), apply(), t.cluster.Restart(ctx, cluster.Coordinator))
}

// damageFile damages an upload or a result. In half of the seeds the coordinator keeps running.
func (t *fileTrial) damageFile(ctx context.Context, content []byte) error {
	t.allowFailures(content)
	if t.random.IntN(2) == 0 {
		return t.damage("files", isEqualTo(content))
	}
	return t.whileStopped(ctx, func() error { return t.damage("files", isEqualTo(content)) })
}

// allowFailures marks the waiting prompts whose input has the given content.
func (t *fileTrial) allowFailures(input []byte) {
	for _, j := range slices.Concat(t.waiting, t.waitingBatch) {
		j.mayFail = j.mayFail || bytes.Equal(j.input, input)
	}
}

func (t *fileTrial) pick(jobs []*job) *job { return jobs[t.random.IntN(len(jobs))] }

// damageInput also gives the workers other files of that name, which they must not use instead.
func (t *fileTrial) damageInput(ctx context.Context) error {
	return errors.Join(t.returnWithOtherFiles(ctx), t.damageFile(ctx, t.uploads[t.pick(t.earlier).name]))
}

// damageResult also gives the workers other files of that name, which must not be delivered instead.
func (t *fileTrial) damageResult(ctx context.Context) error {
	j := t.pick(slices.Concat(t.earlier, t.earlierBatch))
	j.mayLoseResult = true
	return errors.Join(t.returnWithOtherFiles(ctx), t.damageFile(ctx, j.image()))
}

func (t *fileTrial) damageBody(ctx context.Context) error {
	j := t.pick(t.waiting)
	j.mayFail = true
	return t.whileStopped(ctx, func() error { return t.damage("bodies", hasSeed(j.seed)) })
}

func (t *fileTrial) damageHistory(ctx context.Context) error {
	j := t.pick(t.earlier)
	j.mayLoseEntry = true
	return t.whileStopped(ctx, func() error { return t.damage("history", hasSeed(j.seed)) })
}

// damageBatches damages the definition of the waiting batch, and the record of one result of the finished batch.
func (t *fileTrial) damageBatches(ctx context.Context) error {
	for _, j := range t.waitingBatch {
		j.mayFail = true
	}
	index := t.random.IntN(fileBatchSize)
	t.earlierBatch[index].mayLoseEntry = true
	return t.whileStopped(ctx, func() error {
		return errors.Join(
			t.damage("batches", func(path string, content []byte) bool {
				return filepath.Base(path) == "definition" && hasSeed(waitingBatchSeed)(path, content)
			}),
			t.damage("batches", func(path string, _ []byte) bool { return filepath.Base(path) == fmt.Sprint(index, ".done") }))
	})
}
