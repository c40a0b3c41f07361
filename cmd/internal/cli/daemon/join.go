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
	"slices"
	"syscall"

	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/agent/examine"
	"github.com/distorch/distorch/cmd/internal/ha"
	"github.com/distorch/distorch/internal/base/oserror"
	"github.com/distorch/distorch/transport/identity"
)

// joinWithRetries repeats a join with a token while the coordinator is slow. A token accepts the same
// machine again, so a lost answer does not spend it.
func joinWithRetries(ctx context.Context, log *slog.Logger, token string, join func() error) error {
	return ha.RetryJoin(ctx, log, "join the cluster", isCoordinatorSlow, func() error { return explainJoinError(token, join()) })
}

// isCoordinatorSlow reports whether a join timed out at either end, or the coordinator asked for a retry.
// A refused token is final. So is an address that accepts no connection, because even a frozen process does.
func isCoordinatorSlow(err error) bool {
	if ofAddresses, ok := errors.AsType[joinedErrors](err); ok {
		return slices.ContainsFunc(ofAddresses.Unwrap(), isCoordinatorSlow)
	}
	if failed, ok := errors.AsType[*net.OpError](err); ok && failed.Op == "dial" {
		return false
	}
	if refusal, ok := errors.AsType[*identity.JoinError](err); ok {
		return refusal.Later
	}
	return errors.Is(err, context.DeadlineExceeded) || errors.Is(err, os.ErrDeadlineExceeded) ||
		errors.Is(err, io.EOF) || oserror.Is(err, syscall.ECONNRESET, syscall.EPIPE)
}

// joinedErrors is the result of errors.Join.
type joinedErrors interface {
	error
	Unwrap() []error
}

// explainJoinError adds a suggested fix to err if the coordinator could not be reached. It returns nil for nil.
func explainJoinError(token string, err error) error {
	if err == nil {
		return nil
	}
	failure := examine.Failure(err)
	t, bad := identity.ParseToken(token)
	if bad != nil || len(t.Addresses) == 0 || failure == diagnose.PeerIdentity || failure == diagnose.PeerOther {
		return err
	}
	fix := diagnose.Coordinator("", diagnose.Peer{Name: "the coordinator's machine", Address: t.Addresses[0], Failure: failure}).Mend
	if failure == diagnose.PeerSilent {
		fix = "the coordinator may be busy; if this lasts, " + fix
	}
	return fmt.Errorf("%w; %s", err, fix)
}
