// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/internal/base/pausefile"
	"github.com/distorch/distorch/transport/identity"
)

func TestRequestPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, _ := identity.OpenDir(t.TempDir())
		ca, err := dir.InitCluster(time.Now())
		if err != nil {
			t.Fatal(err)
		}
		files := pausefile.Dir(dir.Path())
		expect := func(shouldPause bool, want string, isRequested bool) {
			t.Helper()
			v, err := requestPause(t.Context(), dir, shouldPause)
			got := v.summary()
			if err != nil {
				got = err.Error()
			}
			if !strings.Contains(got, want) || files.IsRequested() != isRequested {
				t.Errorf("got %q, want %q; a pause is requested: %v", got, want, files.IsRequested())
			}
		}
		expect(true, "pass the --data-dir", false)
		if _, err := dir.Ensure(ca, identity.SlotNode, identity.Subject{Role: identity.RoleAgent, Name: "attic"}, time.Now()); err != nil {
			t.Fatal(err)
		}
		files.WriteStatus(pausefile.Status{}) // by an agent that was killed
		expect(true, "attic will be paused", true)
		locks, _ := lockComponents(dir, componentAgent)
		defer unlock(locks)
		expect(true, "has not confirmed", true)
		time.AfterFunc(time.Second, func() { files.WriteStatus(pausefile.Status{Cause: pausefile.CauseOwner}) })
		expect(true, "has unloaded its models", true)
		files.WriteStatus(pausefile.Status{Cause: pausefile.CauseGPUBusy, Detail: "a game runs"})
		expect(false, "stays paused while a game runs", false)
	})
}
