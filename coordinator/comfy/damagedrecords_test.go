// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/store/records"
)

func TestDamagedRecordsDoNotStopTheQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &faultyStorage{}
		s.leaveWaiting(t)
		var damage []records.Change
		for _, key := range []string{sequenceKey(historyPrefix, 0), sequenceKey(promptsPrefix, 2), "batches/0123"} {
			damage = append(damage, records.Change{Key: key, Value: []byte(`{"id":`)})
		}
		if err := s.db.Commit(t.Context(), damage); err != nil {
			t.Fatal(err)
		}
		f := s.start(t)
		f.request("POST", "/v1/queue/resume", http.StatusOK)
		f.pass(time.Minute)
		f.wantOrder("a4@w a5@w")
		f.wantCompleted(3)
	})
}
