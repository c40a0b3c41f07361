// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"encoding/json"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/coordinator/farm/batch"
)

func TestBatchThatCrashesWorkersIsPaused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTimedFarm(t, Config{}, slowAndFast()[1])
		call := func(method, path, body string) (status batch.Status) {
			w := httptest.NewRecorder()
			f.server.FarmHandler().ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), method, "/v1/batches"+path, strings.NewReader(body)))
			if err := json.Unmarshal(w.Body.Bytes(), &status); err != nil || status.ID == "" {
				t.Fatalf("%s %s: %d %s", method, path, w.Code, w.Body)
			}
			f.pass(time.Hour)
			return status
		}
		f.change(func() { f.workers[0].failure = ErrWorkerLost })
		path := "/" + call("POST", "", `{"prompt":{"1":{"class_type":"EmptyImage","inputs":{"width":8,"height":8,"batch_size":1,"color":1}},
"2":{"class_type":"PreviewImage","inputs":{"images":["1",0]}}},"vary":[{"node":"1","input":"color","values":[1,2,3,4,5]}]}`).ID
		if s := call("GET", path, ""); s.State != batch.StatePaused || s.Failed != 3 || s.Waiting != 2 || !strings.Contains(s.Problem, "3 prompts in a row") {
			t.Errorf("after the crashes: %+v", s)
		}
		f.change(func() { f.workers[0].failure = nil })
		if s := call("POST", path+"/resume", ""); s.Problem != "" {
			t.Errorf("the resumed batch has the problem %q", s.Problem)
		}
		if s := call("GET", path, ""); s.State != batch.StateFinished || s.Done != 2 {
			t.Errorf("after resuming: %+v", s)
		}
	})
}
