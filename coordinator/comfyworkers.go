// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"regexp"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// ComfyWorkers is the coordinator's interface to ComfyUI workers.
type ComfyWorkers interface {
	authorizer
	blockageReporter
	packProber

	// Parse checks the URL of a ComfyUI and returns it in the form that is stored.
	Parse(url string) (string, error)
	// Probe asks the ComfyUI at a URL for its version. Its error names the fix.
	Probe(ctx context.Context, url string) (version string, err error)
}

// packProber is the part of ComfyWorkers that says why a worker's node pack cannot use
// the cluster.
type packProber interface {
	ProbePack(ctx context.Context, worker, url string) string
}

// authorizer is the part of ComfyWorkers that supports workers behind a proxy with credentials.
type authorizer interface {
	// Authorize returns a context in which probes send an Authorization header, and that header encrypted for a URL.
	Authorize(ctx context.Context, url, header string) (_ context.Context, sealed []byte, _ error)
}

// blockageReporter is the part of ComfyWorkers that also says why prompts cannot advance.
type blockageReporter interface {
	StatesAndBlockages() (workers map[string]*pb.ComfyWorker, listen string, blockages []string)
}

const (
	maxComfyWorkers = 1000
	probeTimeout    = 5 * time.Second
)

var errNoComfy = &InvalidError{errors.New("this coordinator has no support for ComfyUI workers")}

// comfyRegistry maintains the list of ComfyUI workers.
type comfyRegistry struct {
	store   *store.Store
	workers ComfyWorkers // nil if ComfyUI workers are not supported
	log     *slog.Logger
}

// add implements [Coordinator.AddComfyWorker].
func (r *comfyRegistry) add(ctx context.Context, req *pb.AddComfyWorkerRequest) (*pb.AddComfyWorkerResponse, error) {
	if err := requireOperatorOrClient(ctx); err != nil {
		return nil, toStatus(err)
	}
	if r.workers == nil {
		return nil, toStatus(errNoComfy)
	}
	address, err := r.workers.Parse(req.GetUrl())
	if err != nil {
		return nil, toStatus(&InvalidError{err})
	}
	name := cmp.Or(req.GetName(), nameOfURL(address))
	if err := identity.ValidName(name); err != nil {
		return nil, toStatus(invalid("name of a ComfyUI worker: %w; give one with --name", err))
	}
	all, err := store.List(ctx, r.store, store.ComfyWorkers())
	if err != nil {
		return nil, toStatus(err)
	}
	for _, e := range all.Entries {
		switch {
		case e.Value.GetName() == name:
			return nil, toStatus(invalid("ComfyUI worker %s already exists, at %s; choose another name with --name, or remove it with `distorch comfy remove %s`", name, e.Value.GetUrl(), name))
		case e.Value.GetUrl() == address:
			return nil, toStatus(invalid("%s is already registered as worker %s", address, e.Value.GetName()))
		}
	}
	if len(all.Entries) >= maxComfyWorkers {
		return nil, toStatus(invalid("the limit of %d ComfyUI workers is reached; remove one with `distorch comfy remove`", len(all.Entries)))
	}
	w := &pb.ComfyWorker{Record: &pb.ComfyWorkerRecord{Name: name, Url: address, AddedUnix: time.Now().Unix()}}
	record := proto.CloneOf(w.Record)
	if header := req.GetAuthorization(); header != "" {
		if ctx, record.SealedAuthorization, err = r.workers.Authorize(ctx, address, header); err != nil {
			return nil, toStatus(&InvalidError{err})
		}
	}
	if !req.GetUnchecked() {
		pctx, cancel := context.WithTimeout(ctx, probeTimeout)
		version, err := r.workers.Probe(pctx, address)
		if err == nil {
			w.Problem = r.workers.ProbePack(pctx, name, address)
		}
		cancel()
		if err != nil {
			return nil, toStatus(invalid("no ComfyUI answers at %s, as seen from the coordinator: %w", address, err))
		}
		w.Live, w.Version = true, version
	}
	if _, err := store.Create(ctx, r.store, store.ComfyWorkerKey(name), record); err != nil {
		return nil, toStatus(fmt.Errorf("add ComfyUI worker %s: %w", name, err))
	}
	r.log.Info("comfyui worker added", "name", name, "url", address)
	return &pb.AddComfyWorkerResponse{Worker: w}, nil
}

// nameOfURL is host and port as a name.
func nameOfURL(address string) string {
	u, err := url.Parse(address)
	if err != nil {
		return ""
	}
	name := regexp.MustCompile(`[^A-Za-z0-9._-]+`).ReplaceAllString(u.Host+u.Path, "-")
	return regexp.MustCompile(`^[._-]+|[._-]+$`).ReplaceAllString(name, "")
}

// list implements [Coordinator.ListComfyWorkers].
func (r *comfyRegistry) list(ctx context.Context, _ *pb.ListComfyWorkersRequest) (*pb.ListComfyWorkersResponse, error) {
	if err := requireOperatorOrClient(ctx); err != nil {
		return nil, toStatus(err)
	}
	all, err := store.List(ctx, r.store, store.ComfyWorkers())
	if err != nil {
		return nil, toStatus(err)
	}
	out := &pb.ListComfyWorkersResponse{}
	var known map[string]*pb.ComfyWorker
	if r.workers != nil {
		known, out.Listen, out.Blockages = r.workers.StatesAndBlockages()
	}
	for _, e := range all.Entries {
		w := known[e.Value.GetName()]
		if w == nil || w.GetRecord().GetUrl() != e.Value.GetUrl() {
			w = &pb.ComfyWorker{}
		}
		w.Record = e.Value
		w.Record.SealedAuthorization = nil
		out.Workers = append(out.Workers, w)
	}
	for _, w := range known {
		if w.GetScaled() {
			out.Workers = append(out.Workers, w)
		}
	}
	slices.SortFunc(out.Workers, func(a, b *pb.ComfyWorker) int { return cmp.Compare(a.GetRecord().GetName(), b.GetRecord().GetName()) })
	return out, nil
}

// remove implements [Coordinator.RemoveComfyWorker].
func (r *comfyRegistry) remove(ctx context.Context, req *pb.RemoveComfyWorkerRequest) (*pb.RemoveComfyWorkerResponse, error) {
	if err := requireOperatorOrClient(ctx); err != nil {
		return nil, toStatus(err)
	}
	all, err := store.List(ctx, r.store, store.ComfyWorkers())
	if err != nil {
		return nil, toStatus(err)
	}
	var names []string
	for _, e := range all.Entries {
		names = append(names, e.Value.GetName())
	}
	name := req.GetName()
	if r.workers != nil && !slices.Contains(names, name) {
		if known, _, _ := r.workers.StatesAndBlockages(); known[name].GetScaled() {
			return nil, toStatus(invalid("ComfyUI worker %s is an autoscaled pod and cannot be removed; comfy.scale.max limits the number of such workers", name))
		}
	}
	if !slices.Contains(names, name) {
		return nil, toStatus(&UnknownError{Kind: kindComfyWorker, Name: name, Nearest: nearest(name, names), Advice: "none is registered; `distorch comfy add URL` adds one"})
	}
	if err := r.store.RemoveComfyWorker(ctx, name); err != nil {
		return nil, toStatus(err)
	}
	r.log.Info("comfyui worker removed", "name", name)
	return &pb.RemoveComfyWorkerResponse{}, nil
}

// renewClient is how long before its end a client's token is replaced.
const renewClient = 30 * 24 * time.Hour
