// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy_test

import (
	"bytes"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/coordinator/farm/blobcheck"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

func TestFullStoreHoldsTheQueueUntilADownload(t *testing.T) {
	s := newSite(t)
	s.storage = 120 // one image fits, but not the two of a prompt
	d := s.start()
	d.post("/prompt", submission("a", "last", ""))
	d.outcome("a")
	const first, last = "/view?filename=firsta_00001_.png", "/view?filename=lasta_00001_.png"
	d.call(http.MethodHead, first, "", http.StatusOK)
	d.get(first + "&preview=webp")
	d.post("/prompt", submission("b", "last", ""))
	s.await("the reason", func() bool { return d.server.BlockedByReason()["storage_full"] == 1 })
	if why := strings.Join(d.server.Blockages(), " "); !strings.Contains(why, "no client has downloaded") || len(s.worker.Prompts()) != 1 {
		t.Errorf("the worker got %d prompts, and the reason is %q", len(s.worker.Prompts()), why)
	}
	d.get(last)
	expectCounts(t, d.outcome("b"), map[string]int{`"status_str":"success"`: 1})
	d.call(http.MethodGet, last, "", http.StatusNotFound)
	d.get(first)
}

// awaitRetained waits until the results that await their download are those with the given names.
func (s *site) awaitRetained(names ...string) {
	s.t.Helper()
	s.await("the retention of only "+strings.Join(names, ", "), func() bool {
		var retained []string
		for _, name := range []string{"firsta_00001_.png", "firsta_00002_.png", "firstb_00001_.png", "lasta_00001_.png", "lastb_00001_.png"} {
			record, _ := blobstore.GetBytes(s.t.Context(), s.blobs, blobcheck.RecordPrefix+"output/"+name)
			if bytes.Contains(record, []byte("awaits_download")) {
				retained = append(retained, name)
			}
		}
		return slices.Equal(retained, names)
	})
}

func TestOnlyDeletedHistoryEntriesAbandonTheirResults(t *testing.T) {
	s := newSite(t)
	d := s.start()
	for _, id := range []string{"a", "b", "c", "d"} { // the history has three entries
		d.post("/prompt", submission(id, "last", ""))
		d.outcome(id)
	}
	s.awaitRetained("firsta_00001_.png", "firstb_00001_.png", "lasta_00001_.png", "lastb_00001_.png")
	d.kill()
	s.start().post("/history", `{"clear":true}`)
	s.awaitRetained("firsta_00001_.png", "lasta_00001_.png")
}

func TestRepeatedOutputOfARetryNeedsNoDownload(t *testing.T) {
	s := newSite(t)
	d := s.start()
	d.post("/prompt", submission("a", "slow", ""))
	s.awaitSlow()
	s.await("the first output", func() bool { return s.db.contains("outputs/") })
	d.kill()
	s.worker.Kill()
	s.startWorker()
	s.proceed <- struct{}{}
	d = s.start()
	expectCounts(t, d.outcome("a"), map[string]int{"firsta_00001_": 1, "firsta_00002_": 0})
	d.call(http.MethodHead, "/view?filename=firsta_00002_.png", "", http.StatusOK)
	s.awaitRetained("firsta_00001_.png", "lasta_00001_.png")
}

func TestOnlyFailedPromptsOfABatchAbandonTheirResults(t *testing.T) {
	s := newSite(t)
	d := s.start()
	const first = `"firsta"}},"throwing":{"class_type":"PreviewImage","inputs":{"images":["empty",0]`
	d.awaitBatch(d.addBatch(strings.Replace(colourBatch("first", "1", ""), `"b"`, first, 1)), "finished 0/0/1/0")
	d.call(http.MethodHead, "/view?filename=firsta_00001_.png", "", http.StatusOK)
	s.awaitRetained()
	d.awaitBatch(d.addBatch(strings.Replace(colourBatch("first", "2", ""), `"b"`, `"firstb"`, 1)), "finished 0/1/0/0")
	d.post("/prompt", submission("a", "last", ""))
	d.outcome("a")
	d.kill()
	s.start().post("/history", `{"clear":true}`)
	s.awaitRetained("firstb_00001_.png")
}
