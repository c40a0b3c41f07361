// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build s3

package main

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// TestS3AndFolderBackups restores a running coordinator's backup on a new machine, with the folder and with a bucket.
func TestS3AndFolderBackups(t *testing.T) {
	for name, withBucket := range map[string]bool{"folder": false, "bucket": true} {
		t.Run(name, func(t *testing.T) {
			old, workers := newCoordinator(t), &gate{passes: make(chan struct{}, 1)}
			old.start(withBucket)
			workers.addWorker(old, "a")
			eventually(t, "a worker is connected", func() bool { return strings.Contains(old.get("/api/object_info"), "SaveImage") })
			workers.passes <- struct{}{}
			ids := []string{old.submit(0)}
			old.awaitHistory(1)
			ids = append(ids, old.submit(1), old.submit(2))
			workflow := filepath.Join(t.TempDir(), "workflow.json")
			if err := os.WriteFile(workflow, []byte(graphOf(0)), 0o600); err != nil {
				t.Fatal(err)
			}
			old.run("comfy", "submit", workflow, "--vary", "9.filename_prefix=x,y", "--detach")
			file := filepath.Join(t.TempDir(), "backup")
			if out := old.run("backup", "--results", file); strings.Contains(out, "back up the bucket") != withBucket {
				t.Errorf("backup printed %s", out)
			}
			old.kill()

			restored := newCoordinator(t)
			restored.ports = old.ports
			restored.run("restore", file)
			restored.start(withBucket)
			close(workers.passes)
			for id := range restored.awaitHistory(len(ids) + 2) {
				if !slices.Contains(ids, id) {
					ids = append(ids, id) // the batch's prompts
				}
			}
			requireResults(t, restored, ids)
			if batches := restored.run("comfy", "batches", "-o", "json"); !strings.Contains(batches, `"done": 2`) {
				t.Errorf("the batch did not continue: %s", batches)
			}
		})
	}
}
