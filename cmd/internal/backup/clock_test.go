// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package backup

import (
	"bytes"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/test/support/memnet"
	"github.com/distorch/distorch/transport/identity"
)

// The virtual clock starts in the year 2000, before the certificates' validity.
func TestRestoreWithAWrongClock(t *testing.T) {
	dir, made := coordinator(t), time.Now()
	var file bytes.Buffer
	if _, err := Write(t.Context(), dir, "v1", made, &file, quiet); err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(t *testing.T) {
		ctx := network.With(t.Context(), new(memnet.Network))
		restore := func(to identity.Dir) (kept string, err error) {
			s, err := Stage(ctx, bytes.NewReader(file.Bytes()), to, quiet)
			if err != nil {
				return "", err
			}
			return s.Adopt(to, made) // a clock that stands still
		}
		if _, err := restore(dir); err == nil || !strings.Contains(err.Error(), "clock shows 2000-01-01") {
			t.Errorf("with a clock that is far behind: %v", err)
		}
		folders := map[string]bool{}
		for _, ahead := range []time.Duration{-24 * time.Hour, 0, 15 * 365 * 24 * time.Hour} {
			<-time.After(time.Until(made.Add(ahead)))
			kept, err := restore(dir)
			if err != nil || folders[kept] {
				t.Errorf("with a clock that is %v ahead: %v, and the previous state is in %q", ahead, err, kept)
			}
			folders[kept] = true
		}
	})
}
