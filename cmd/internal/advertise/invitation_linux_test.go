// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package advertise

import (
	"context"
	"log/slog"
	"net/netip"
	"sync"
	"testing"

	"github.com/distorch/distorch/cmd/internal/config"
)

func TestInvitationIsFoundOnlyWhileAnnounced(t *testing.T) {
	den, attic := twoHosts(t)
	t.Setenv("DISTORCH_ADDRESS", den.Addr().String())
	cfg, err := config.Load(nil, "")
	if err != nil {
		t.Fatal(err)
	}
	at := netip.AddrPortFrom(den.Addr(), 7801)
	addresses := func() []string { return []string{at.String()} }
	announcer := Announcer{Config: cfg, Log: slog.New(slog.DiscardHandler)}
	start := func(run func(context.Context)) (stop func()) {
		ctx, cancel := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		wg.Go(func() { den.Do(func() error { run(ctx); return nil }) })
		t.Cleanup(wg.Wait)
		return func() { cancel(); wg.Wait() }
	}
	awaitName := func(want string) {
		t.Helper()
		var names map[netip.AddrPort]string
		for range 60 {
			if err := attic.Do(func() (err error) { names, err = SearchInvitations(t.Context()); return err }); err != nil {
				t.Fatal(err)
			}
			if names[at] == want {
				return
			}
		}
		t.Fatalf("found %v, want the name %q", names, want)
	}
	start(func(ctx context.Context) { announcer.Run(ctx, "1f", addresses) })
	stop := start(func(ctx context.Context) { announcer.AnnounceInvitation(ctx, "1f", "den", addresses) })
	awaitName("den")
	stop()
	awaitName("")
}
