// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ha

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/store"
)

// TestPatience: a cluster that is away for half a day is waited for, with a line now
// and then; one that refuses is not.
func TestPatience(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var logged bytes.Buffer
		log := slog.New(slog.NewTextHandler(&logged, nil))
		away := fmt.Errorf("connect to etcd: %w", store.ErrUnavailable)
		back, want := time.Now().Add(12*time.Hour), new(store.Store)
		got, err := AwaitStore(t.Context(), log, func(context.Context) (*store.Store, error) {
			if time.Now().Before(back) {
				return nil, away
			}
			return want, nil
		})
		if got != want || err != nil || time.Since(back) > time.Second {
			t.Errorf("%v, %v after %v", got, err, time.Since(back))
		}
		if n := strings.Count(logged.String(), "waiting for"); n < 10 || n > 30 {
			t.Errorf("%d lines in 12 h:\n%s", n, logged.String())
		}
		refused := fmt.Errorf("connect to etcd: %w", store.ErrDenied)
		if _, err := AwaitStore(t.Context(), log, func(context.Context) (*store.Store, error) { return nil, refused }); !errors.Is(err, refused) {
			t.Errorf("refused: %v", err)
		}
		cause := errors.New("told to end")
		ctx, cancel := context.WithCancelCause(t.Context())
		time.AfterFunc(time.Minute, func() { cancel(cause) })
		if _, err := AwaitStore(ctx, log, func(context.Context) (*store.Store, error) { return nil, away }); !errors.Is(err, cause) {
			t.Errorf("told to end: %v", err)
		}
	})
}
