// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"net"
	"strconv"
	"time"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// duplicateIdentityFix explains how to give two machines separate identities.
const duplicateIdentityFix = "one data directory is a copy of the other: stop one agent and restart it with an empty --data-dir, a unique --name and a join token"

const duplicateProbeTimeout = 5 * time.Second

// warnIdentityTaken logs that another process has registered with this node's identity.
func (a *Agent) warnIdentityTaken(by *pb.NodeRecord) {
	a.log.Warn("duplicate identity: another agent replaced this node, which rejoins when that agent stops",
		"node", by.GetName(), "other", by.GetAddress(), "here", a.Address(), "mend", duplicateIdentityFix)
}

// previousRecord returns this node's record from before this process registered, or nil.
func (a *Agent) previousRecord(ctx context.Context) *pb.NodeRecord {
	e, err := store.Get(ctx, a.cfg.Store, store.NodeKey(a.ID()))
	if err != nil {
		return nil
	}
	return e.Value
}

// checkDuplicateIdentity warns if the agent of the previous record still runs at another address.
func (a *Agent) checkDuplicateIdentity(ctx context.Context, before *pb.NodeRecord) {
	if before == nil || before.GetAddress() == a.Address() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, duplicateProbeTimeout)
	defer cancel()
	conn, err := a.cfg.Credentials.Dial(ctx, before.GetAddress(), identity.ALPNControl, identity.Expect{ID: a.ID()})
	if err != nil {
		return
	}
	here, own := conn.LocalAddr().(*net.TCPAddr)
	there, known := conn.RemoteAddr().(*net.TCPAddr)
	_ = conn.Close() //nolint:errcheck // it answered: that is all there was to learn
	_, port, err := net.SplitHostPort(a.node.Listening())
	if err == nil && own && known && here.IP.Equal(there.IP) && strconv.Itoa(there.Port) == port {
		return // this very agent, at an address that it had before
	}
	a.log.Warn("duplicate identity: this agent replaced another one that is still running",
		"node", before.GetName(), "other", before.GetAddress(), "here", a.Address(), "mend", duplicateIdentityFix)
}
