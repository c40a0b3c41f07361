// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package kubernetes

import (
	"context"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/transport/identity"
)

// TestRenewing: a certificate that cannot last longer, as the cluster's CA ends, is not asked
// for again and again.
func TestRenewing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ca, err := identity.NewCA(time.Now())
		if err != nil {
			t.Fatal(err)
		}
		creds, err := ca.Issue(identity.Subject{Role: identity.RoleAgent, Name: "m1", Lifetime: 24 * time.Hour}, time.Now())
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		asked := 0
		renewCertificate(ctx, creds, slog.New(slog.DiscardHandler), func(context.Context) (*identity.Credentials, error) {
			if asked++; asked > 10 {
				cancel()
			}
			return creds, nil
		})
		if asked == 0 || asked > 6 {
			t.Errorf("asked %d times in an hour", asked)
		}
	})
}
