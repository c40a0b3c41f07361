// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/comfy/pool"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// probeTimeout bounds the check that a ComfyUI answers.
const probeTimeout = 5 * time.Second

// RegisterWorker implements pb.DispatcherServer. The worker gets the node's name. If no ComfyUI
// answers, the code is FailedPrecondition.
func (s *service) RegisterWorker(ctx context.Context, req *pb.RegisterWorkerRequest) (*pb.RegisterWorkerResponse, error) {
	node, err := requireRole(ctx, identity.RoleAgent)
	if err != nil {
		return nil, err
	}
	candidates, err := workerURLs(req.GetUrl(), s.farm.hostsOfCaller(ctx))
	if err != nil {
		return nil, err
	}
	record := &pb.ComfyWorkerRecord{Name: node.Name, Node: node.ID, AddedUnix: time.Now().Unix()}
	for _, record.Url = range candidates {
		call, cancel := context.WithTimeout(ctx, probeTimeout)
		_, err = pool.Probe(call, record.Url)
		cancel()
		if err == nil {
			return s.farm.register(ctx, record)
		}
	}
	return nil, status.Errorf(codes.FailedPrecondition, "the coordinator reaches no ComfyUI at %s: %v", record.Url, err)
}

// hostsOfCaller returns the IP addresses that are known to belong to the caller's host, the best
// first. They come from the connection, because an agent's own record could name any host.
func (f *Farm) hostsOfCaller(ctx context.Context) []netip.Addr {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return nil
	}
	source, err := netip.ParseAddrPort(p.Addr.String())
	if err != nil {
		return nil
	}
	host := source.Addr().Unmap()
	// A caller on loopback shares this coordinator's host. Other coordinators reach it by that address.
	if own, err := netip.ParseAddrPort(f.cfg.Address()); err == nil && host.IsLoopback() && own.Addr() != host {
		return []netip.Addr{own.Addr(), host}
	}
	return []netip.Addr{host}
}

// workerURLs returns the URLs to try for a request such as http://:8188, given the caller's hosts.
// It refuses a URL on another host, because a worker receives other users' prompts.
func workerURLs(requested string, hosts []netip.Addr) (out []string, _ error) {
	u, err := url.Parse(requested)
	if err != nil || u.Port() == "" || len(hosts) == 0 {
		return nil, status.Errorf(codes.InvalidArgument, "worker address %.200q: give a port, or IP:PORT", requested)
	}
	if u.Hostname() != "" {
		named, err := netip.ParseAddr(u.Hostname())
		if err != nil || !slices.Contains(hosts, named) {
			return nil, status.Errorf(codes.PermissionDenied,
				"an agent may register only a ComfyUI on its own host, which the coordinator sees as %s, not %.200s; give only the port, or have an operator run `distorch comfy add`", hosts[0], u.Hostname())
		}
		hosts = []netip.Addr{named}
	}
	for _, host := range hosts {
		text, err := pool.ParseURL((&url.URL{Scheme: "http", Host: net.JoinHostPort(host.String(), u.Port())}).String())
		if err != nil {
			return nil, status.Error(codes.InvalidArgument, err.Error())
		}
		out = append(out, text)
	}
	return out, nil
}

// register stores a node's worker. A ComfyUI that is already registered under another name stays so.
func (f *Farm) register(ctx context.Context, record *pb.ComfyWorkerRecord) (*pb.RegisterWorkerResponse, error) {
	all, err := store.List(ctx, f.cfg.Store, store.ComfyWorkers())
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	var old store.Entry[*pb.ComfyWorkerRecord]
	for _, e := range all.Entries {
		switch {
		case e.Value.GetName() == record.Name && e.Value.GetNode() != "" && e.Value.GetNode() != record.Node:
			old = e // node names are unique, so an earlier identity of this node registered it
		case e.Value.GetUrl() == record.Url:
			return &pb.RegisterWorkerResponse{Record: e.Value}, nil
		case e.Value.GetName() == record.Name:
			old = e
		}
	}
	if old.Value != nil && old.Value.GetNode() == "" {
		return nil, status.Errorf(codes.AlreadyExists, "an operator has registered worker %s at %s, and an agent may not replace it; remove it with `distorch comfy remove %[1]s`", record.Name, old.Value.GetUrl())
	}
	if _, err := store.Update(ctx, f.cfg.Store, store.ComfyWorkerKey(record.Name), record, old.Revision); err != nil {
		return nil, status.Error(codes.Unavailable, fmt.Sprintf("register ComfyUI worker %s: %v", record.Name, err))
	}
	f.cfg.Log.Info("comfyui worker added by its node", "name", record.Name, "url", record.Url)
	return &pb.RegisterWorkerResponse{Record: record}, nil
}
