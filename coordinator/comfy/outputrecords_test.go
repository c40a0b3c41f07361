// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy_test

import (
	"fmt"
	"maps"
	"strings"
	"testing"

	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/coordinator/migrate"
	"github.com/distorch/distorch/store/records"
)

func TestRecordsGrowLinearlyWithOutputs(t *testing.T) {
	s := newSite(t)
	var written int64
	s.db.refuse = func(changes []records.Change) error {
		for _, c := range changes {
			written += c.Size()
		}
		return nil
	}
	d := s.start()
	measure := func(outputs int) (bytes int64) {
		var nodes strings.Builder
		for i := range outputs {
			fmt.Fprintf(&nodes, `"%d":{"class_type":"SaveImage","inputs":{"images":["empty",0],"filename_prefix":"%d-%[1]d"}},`, i, outputs)
		}
		id := fmt.Sprint(outputs)
		d.post("/prompt", strings.Replace(submission(id, "last", ""), `"empty":`, nodes.String()+`"empty":`, 1))
		d.outcome(id)
		s.db.locked(func() { bytes, written = written, 0 })
		return bytes
	}
	if few, many := measure(5), measure(50); many > 12*few || s.db.contains("outputs/") {
		t.Errorf("5 outputs write %d bytes and 50 write %d; records are left: %t", few, many, s.db.contains("outputs/"))
	}
}

// oldRecordStart begins a prompt's record in the old form, which held the delivered outputs.
const oldRecordStart = `{"told":{"first":{"node":"first","output":{"images":[{"filename":"firsta_00001_.png","mark":"earlier"}]}}},`

func TestOutputsInTheRecordOfAnEarlierReleaseAreNotRepeated(t *testing.T) {
	s := newSite(t)
	d := s.start()
	d.post("/prompt", submission("a", "slow", ""))
	s.awaitSlow()
	s.await("the first output", func() bool { return s.db.contains("outputs/") })
	d.kill()
	s.db.locked(func() {
		maps.DeleteFunc(s.db.values, func(key string, _ []byte) bool { return strings.HasPrefix(key, "outputs/") })
		s.db.values["prompts/000000000000"] = append([]byte(oldRecordStart), s.db.values["prompts/000000000000"][1:]...)
		s.db.values["outputs/000000000000/0"] = []byte(`{"prompt":"another","executed":{"node":"slow","output":{"text":["orphan"]}}}`)
	})
	if err := (migrate.Queue{Records: s.db.nextTerm(), Blobs: blobstore.NewMemory()}).Migrate(t.Context(), true); err != nil {
		t.Fatal(err)
	}
	s.proceed <- struct{}{}
	expectCounts(t, s.start().outcome("a"), map[string]int{"earlier": 1, "firsta_0": 1, "lasta_0": 1, "orphan": 0})
	if s.db.contains("outputs/") {
		t.Error("a record of an output is left")
	}
}

// TestRollingUpgradeLosesNoPrompt upgrades three coordinators one by one. Each dispatches before its upgrade, accepts
// a prompt, and leaves the running prompt's record in the old form.
func TestRollingUpgradeLosesNoPrompt(t *testing.T) {
	s := newSite(t)
	d := s.start()
	ids := []string{"a", "b", "c"}
	for i, id := range ids {
		if i == 0 {
			d.post("/prompt", submission(id, "slow", ""))
			s.awaitSlow()
			s.await("the first output", func() bool { return s.db.contains("outputs/") })
		} else {
			d.post("/prompt", submission(id, "last", ""))
		}
		d.kill()
		s.db.locked(func() {
			maps.DeleteFunc(s.db.values, func(key string, _ []byte) bool { return strings.HasPrefix(key, "outputs/") })
			s.db.values["prompts/000000000000"] = append([]byte(oldRecordStart), s.db.values["prompts/000000000000"][1:]...)
		})
		isLast := i == len(ids)-1
		if err := (migrate.Queue{Records: s.db.nextTerm(), Blobs: s.blobs}).Migrate(t.Context(), isLast); err != nil {
			t.Fatal(err)
		}
		if s.db.contains("state/storage-version") != isLast {
			t.Errorf("after upgrade %d: the queue has a storage version: %t", i+1, !isLast)
		}
		d = s.start()
		expectCounts(t, d.get("/api/jobs"), map[string]int{`"in_progress"`: 1, `"pending"`: i})
	}
	s.proceed <- struct{}{}
	expectCounts(t, d.outcome("a"), map[string]int{"earlier": 1, "firsta_0": 1, "lasta_0": 1})
	for _, id := range ids {
		expectCounts(t, d.outcome(id), map[string]int{`"status_str":"success"`: 1})
	}
	if n := len(s.worker.Prompts()); n != len(ids) {
		t.Errorf("the worker got %d prompts, want %d", n, len(ids))
	}
}
