// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"net"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/base/devicename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// maxComfyUIBytes limits a client's description of its ComfyUI, which every agent receives.
const maxComfyUIBytes = 256 << 10

// clientMachines records which nodes run on the machines of clients.
type clientMachines struct {
	reader    *stateReader
	store     *store.Store
	addresses func() []string
	localNode string // id of the node whose agent starts in this process, or empty
}

// set implements [Coordinator.SetClientDevices].
func (c *clientMachines) set(ctx context.Context, nodes, devices []string, comfyUI *pb.ClientComfyUI) error {
	client, isClient := Client(ctx)
	if !isClient {
		return toStatus(invalid("only a client can report its machine; use a token from `distorch token create --client NAME`"))
	}
	if proto.Size(comfyUI) > maxComfyUIBytes {
		return toStatus(invalid("the description of ComfyUI exceeds 256 KiB; report fewer node packs"))
	}
	st, err := c.reader.read(ctx)
	if err != nil {
		return err
	}
	m := &pb.ClientMachine{}
	for _, name := range slices.Compact(slices.Sorted(slices.Values(nodes))) {
		node, err := findNode(st, name)
		if err != nil {
			return toStatus(err)
		}
		m.Nodes, m.HasCoordinator = append(m.Nodes, node.GetName()), m.HasCoordinator || c.isOnThisMachine(node)
	}
	before := st.ClientMachines[client].Value
	m.Comfyui = cmp.Or(comfyUI, before.GetComfyui())
	for _, name := range devices {
		if err := checkDeviceName(st, name); err != nil {
			return toStatus(err)
		}
	}
	m.Devices = slices.Compact(slices.Sorted(slices.Values(devices)))
	if devices == nil && slices.Equal(m.Nodes, before.GetNodes()) {
		m.Devices = before.GetDevices()
	}
	if before != nil && proto.Equal(before, m) {
		return nil
	}
	_, err = store.Put(ctx, c.store, store.ClientMachineKey(client), m)
	return toStatus(err)
}

// isOnThisMachine reports whether a node's agent runs in this process, or at one of this coordinator's hosts.
func (c *clientMachines) isOnThisMachine(node *pb.NodeRecord) bool {
	hostOf := func(address string) string {
		host, _, _ := net.SplitHostPort(address) //nolint:errcheck // a malformed address has no host
		return host
	}
	host := hostOf(node.GetAddress())
	return node.GetId() == c.localNode || host != "" && slices.ContainsFunc(c.addresses(), func(own string) bool { return hostOf(own) == host })
}

// clientMachine returns the machine of a client's ComfyUI, or nil if it has reported none. Operators have no machine,
// so the empty name means the client that reported last.
func clientMachine(st *store.State, client string) *reconcile.ClientMachine {
	found := st.ClientMachines[client]
	if client == "" {
		for _, e := range st.ClientMachines {
			if e.Revision > found.Revision {
				found = e
			}
		}
	}
	if found.Value == nil {
		return nil
	}
	return &reconcile.ClientMachine{Nodes: found.Value.GetNodes(), HasCoordinator: found.Value.GetHasCoordinator(), Devices: found.Value.GetDevices()}
}

// withoutOwnUse returns a node's record without the mark of another program on the GPUs of the calling client. The
// agent takes that client's work for a game.
func withoutOwnUse(ctx context.Context, st *store.State, n *pb.NodeRecord) *pb.NodeRecord {
	own := devicename.List(st.ClientMachines[clientOf(ctx)].Value.GetDevices())
	if !own.HasGPUOf(n.GetId(), n.GetName()) {
		return n
	}
	n = proto.CloneOf(n)
	for _, d := range n.Devices {
		if own.HasDevice(n.Id, n.Name, d.Name) {
			d.OtherUse = ""
		}
	}
	return n
}
