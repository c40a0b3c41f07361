// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package directory

import (
	"context"
	"fmt"
	"net"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/distorch/distorch/internal/base/protocol"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// fixedDirectory is a coordinator's directory that reports one protocol.
type fixedDirectory struct {
	pb.UnimplementedDirectoryServer
	protocol uint32
}

func (d fixedDirectory) Addresses(context.Context, *pb.AddressesRequest) (*pb.AddressesResponse, error) {
	return &pb.AddressesResponse{Protocol: d.protocol}, nil
}

func TestCoordinatorWithoutAProtocolNumberIsNamedWithTheFix(t *testing.T) {
	ca, err := identity.NewCA(time.Now())
	if err != nil {
		t.Fatal(err)
	}
	issue := func(role identity.Role, name string) *identity.Credentials {
		creds, err := ca.Issue(identity.Subject{Role: role, Name: name}, time.Now())
		if err != nil {
			t.Fatal(err)
		}
		return creds
	}
	serve := func(version uint32) (address string) {
		l, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		config := issue(identity.RoleCoordinator, "den").ServerTLS([]string{identity.ALPNControl}, identity.RoleAgent)
		server := grpc.NewServer(grpc.Creds(credentials.NewTLS(config)))
		pb.RegisterDirectoryServer(server, fixedDirectory{protocol: version})
		go func() { _ = server.Serve(l) }()
		t.Cleanup(server.Stop)
		return l.Addr().String()
	}
	agent, current, old := issue(identity.RoleAgent, "attic"), serve(protocol.Version), serve(0)

	if mismatch, err := CompareProtocols(t.Context(), agent, []string{current}); mismatch != nil || err != nil {
		t.Errorf("the same protocol: %v, %v", mismatch, err)
	}
	mismatch, err := CompareProtocols(t.Context(), agent, []string{current, old})
	want := fmt.Sprintf("the coordinator at %s speaks protocol 1, but attic speaks protocol %d; upgrade distorch on the coordinator at %[1]s to the release of attic", old, protocol.Version)
	if err != nil || mismatch == nil || mismatch.Error() != want {
		t.Errorf("got %v, %v, want %q", mismatch, err, want)
	}
}
