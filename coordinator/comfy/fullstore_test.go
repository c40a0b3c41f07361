// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy_test

import (
	"net/http"
	"strings"
	"testing"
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
