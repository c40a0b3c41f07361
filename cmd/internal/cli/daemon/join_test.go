// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/transport/identity"
)

func TestJoinOutlastsASlowCoordinator(t *testing.T) {
	const failures = 20
	for name, c := range map[string]struct {
		err     error
		isFinal bool
	}{
		"no handshake":              {err: context.DeadlineExceeded},
		"no answer":                 {err: os.ErrDeadlineExceeded},
		"the coordinator's timeout": {err: io.EOF},
		"a slow etcd":               {err: &identity.JoinError{Later: true}},
		"one slow address of two":   {err: errors.Join(syscall.ECONNREFUSED, context.DeadlineExceeded)},
		"a firewall":                {err: &net.OpError{Op: "dial", Err: context.DeadlineExceeded}, isFinal: true},
		"a closed port":             {err: syscall.ECONNREFUSED, isFinal: true},
		"an expired token":          {err: identity.ErrTokenExpired, isFinal: true},
		"a refusal":                 {err: &identity.JoinError{Message: "wrong role"}, isFinal: true},
		"a name that is taken":      {err: &identity.NameTakenError{Name: "den"}, isFinal: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			attempts := 0
			err := joinWithRetries(t.Context(), slog.New(slog.DiscardHandler), "", func() error {
				if attempts++; attempts > failures {
					return nil
				}
				return fmt.Errorf("join at den: %w", c.err)
			})
			if c.isFinal && (attempts != 1 || !errors.Is(err, c.err)) || !c.isFinal && (attempts != failures+1 || err != nil) {
				t.Errorf("%s: %v after %d attempts", name, err, attempts)
			}
		})
	}
}

func TestWaitingJoinCanBeInterrupted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		interrupt := errors.New("interrupt")
		ctx, cancel := context.WithTimeoutCause(t.Context(), time.Hour, interrupt)
		defer cancel()
		if err := joinWithRetries(ctx, slog.New(slog.DiscardHandler), "", func() error { return io.EOF }); !errors.Is(err, interrupt) {
			t.Error(err)
		}
	})
}
