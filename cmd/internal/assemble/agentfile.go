// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/agent"
	"github.com/distorch/distorch/cmd/internal/hostport"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/internal/base/wholefile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
	"github.com/distorch/distorch/transport/identity"
)

// agentFile is the file in a data directory that holds the addresses of its running agent.
const agentFile = "agent.json"

// Here describes the agent that runs with a data directory.
type Here struct {
	PID       int      `json:"pid"`
	Addresses []string `json:"addresses"` // the nearest first
}

// writeAgentFile records the agent's addresses until forget is called. If that fails, as on a full
// disk, the agent still runs.
func (a Agent) writeAgentFile(ag *agent.Agent) (forget func()) {
	h := Here{PID: os.Getpid(), Addresses: []string{ag.Address()}}
	near := hostport.Loopback(a.Config.Agent.Listen)
	if _, port, err := net.SplitHostPort(near); err == nil && port != "0" && near != ag.Address() {
		h.Addresses = slices.Insert(h.Addresses, 0, near)
	}
	file := filepath.Join(a.Dir.Path(), agentFile)
	text, err := json.Marshal(h)
	if err == nil {
		err = wholefile.Bytes(file, wholefile.Private, append(text, '\n'))
	}
	if err != nil {
		a.Log.Warn("cannot record the agent's address; `distorch doctor` will not find this agent", "error", err)
	}
	return func() {
		if err := os.Remove(file); err != nil && !errors.Is(err, fs.ErrNotExist) {
			a.Log.Debug("cannot remove file", "path", file, "error", err)
		}
	}
}

// FindHere returns the agent that runs with a data directory, or fs.ErrNotExist.
func FindHere(dir identity.Dir) (Here, error) {
	var h Here
	text, err := os.ReadFile(filepath.Join(dir.Path(), agentFile))
	if err == nil {
		err = json.Unmarshal(text, &h)
	}
	return h, err
}

// Diagnose asks this machine's agent for its diagnosis, with the agent's own credentials.
func (h Here) Diagnose(ctx context.Context, dir identity.Dir) (*pb.DiagnoseResponse, error) {
	creds, err := dir.Load(identity.SlotNode)
	if err != nil {
		return nil, err
	}
	self := identity.Expect{Roles: []identity.Role{identity.RoleAgent}, ID: creds.Self().ID}
	var errs []error
	for _, address := range h.Addresses {
		probe, err := creds.Dial(ctx, address, identity.ALPNControl, self)
		if err != nil {
			errs = append(errs, err)
			continue
		}
		if err := probe.Close(); err != nil {
			return nil, err
		}
		conn, err := network.NewClient(ctx, address, creds.ClientCredentials(self), grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(transport.MaxMessageBytes)))
		if err != nil {
			return nil, fmt.Errorf("dial %s: %w", address, err)
		}
		res, err := pb.NewNodeServiceClient(conn).Diagnose(ctx, &pb.DiagnoseRequest{Node: creds.Self().ID})
		return res, errors.Join(err, conn.Close())
	}
	return nil, errors.Join(errs...)
}
