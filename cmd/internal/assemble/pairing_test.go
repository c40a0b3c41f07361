// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/distorch/distorch/cmd/internal/pairing"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

func TestReinstalledPCKeepsItsName(t *testing.T) {
	simulate(t, func(t *testing.T) {
		co := startCoordinator(t, testConfig(t.TempDir()))
		conn := operator(t, co)
		confirm := func(context.Context, pairing.Attempt) bool { return true }
		pair := func() error {
			ctx, cancel := context.WithCancel(testContext(t))
			defer cancel()
			opened := make(chan struct{})
			user := pairing.Callbacks{Opened: func([]string) { close(opened) }, Confirm: confirm, Failed: func(error, int) {}}
			go pairing.Invite(ctx, pb.NewPairingClient(conn), user)
			<-opened
			_, err := pairing.Join(ctx, openDir(t, t.TempDir()), co.address, "attic", confirm)
			return err
		}
		listAbsent := func() []*pb.AbsentNode {
			nodes, err := pb.NewControlClient(conn).ListNodes(t.Context(), &pb.ListNodesRequest{})
			if err != nil {
				t.Fatal(err)
			}
			return nodes.Absent
		}
		attic := startAgent(t, "attic", token(t, conn), t.TempDir())
		if err := pair(); !errors.As(err, new(*identity.NameTakenError)) {
			t.Fatalf("pairing with the name of a running node: %v", err)
		}
		// A new watch catches up in one batch after some virtual time. It would miss a node that has come and gone.
		time.Sleep(time.Second)
		attic.stop()
		eventually(t, "attic's last address", func() bool { return len(listAbsent()) == 1 && listAbsent()[0].Address != "" })
		previous := listAbsent()[0].Id
		if err := pair(); err != nil {
			t.Fatalf("pairing after the reinstallation: %v", err)
		}
		eventually(t, "only the new attic", func() bool { return len(listAbsent()) == 1 && listAbsent()[0].Id != previous })
		if err := pair(); !errors.As(err, new(*identity.NameTakenError)) {
			t.Errorf("pairing with the name of a node that never had this address: %v", err)
		}
	})
}
