// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/internal/agents"
	"github.com/distorch/distorch/coordinator/internal/blocktables"
	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/faults"
	"github.com/distorch/distorch/coordinator/internal/fileversion"
	"github.com/distorch/distorch/coordinator/internal/modelcache"
	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/internal/sizing"
	"github.com/distorch/distorch/coordinator/internal/specs"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/coordinator/view"
	"github.com/distorch/distorch/model/families"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// AcquireRequest asks for a deployment that takes a request.
type AcquireRequest struct {
	// Spec has the model, its settings and the request as the workload. Its name is used if no
	// client has deployed the model with these settings.
	Spec *pb.DeploymentSpec
	// Also are further requests that the deployment has to take at the same time.
	Also []map[string]int64
	// Version is the result of CheckModel that the client's prompt began with; empty: any.
	Version string
	// File is the name by which the user chose the model; may be empty.
	File string
	// Lock is held while the deployment is chosen and changed. Concurrent callers pass the same one.
	Lock sync.Locker
	// Enter is called last, with the names of the chosen deployment and of a pair's second one.
	// change reports that Acquire is about to place it again, or that the run must be its only one.
	// If it fails, Acquire returns its error unchanged.
	Enter func(deployments []string, change bool) error
	// Demand is the work of a run that has not begun; nil otherwise. For it, the deployment may switch
	// between a group of devices and a replica on each.
	Demand *pb.Demand
	// Recordings are the graphs that the deployment must admit, if Spec.Recorded is set.
	Recordings Recordings
}

// acquisition is a resolved AcquireRequest.
type acquisition struct {
	AcquireRequest
	st    *store.State
	want  *pb.DeploymentSpec // with ids and a workload that covers all requests
	model sizing.Model
}

// acquirer finds, creates and resizes the deployments that clients share.
type acquirer struct {
	reader    *stateReader
	snapshots *snapshotter
	statuses  *statusReporter
	proposer  *proposer
	deployer  *deployer
	agents    callbacks
	graphs    *convert.ModelCache
	tables    *blocktables.Cache
	indexer   *modelfiles.Indexer
	headers   *headerReader
	cache     *modelcache.Cache
	log       *slog.Logger
}

// acquire implements [Coordinator.Acquire].
func (ac *acquirer) acquire(ctx context.Context, req AcquireRequest) (string, error) {
	var enterErr error
	enter := req.Enter
	req.Enter = func(deployments []string, change bool) error {
		enterErr = enter(deployments, change)
		return enterErr
	}
	name, err := ac.chooseDeployment(ctx, req)
	if errors.Is(err, enterErr) {
		return name, err // A gRPC status would hide the type that the caller gave this error.
	}
	return name, toStatus(err)
}

// chooseDeployment returns the name of a deployment that takes the request. It creates or changes one if necessary.
func (ac *acquirer) chooseDeployment(ctx context.Context, req AcquireRequest) (string, error) {
	st, err := ac.reader.read(ctx)
	if err != nil {
		return "", err
	}
	if req.Spec.GetRecorded() != nil {
		return ac.acquireRecorded(ctx, st, req)
	}
	if st, err = ac.proposer.nodeFiles.listNamed(ctx, st, specFiles(req.Spec)...); err != nil {
		return "", err
	}
	a, err := ac.resolveAcquisition(st, req)
	if err != nil {
		return "", err
	}
	ac.hashChangedFiles(ctx, st, a.models()...)

	req.Lock.Lock()
	defer req.Lock.Unlock()
	if a.st, err = ac.reader.read(ctx); err != nil {
		return "", err
	}
	if err := ac.indexer.Index(a.st).CheckNamedCopies(a.want.Model, req.File); err != nil {
		return "", err
	}
	shared := a.findShared()
	reload, err := ac.needsReload(a, shared)
	switch {
	case err != nil:
		return "", err
	case shared == nil:
		a.want = cmp.Or(ac.regrouped(ctx, a, a.want), a.want)
		return a.want.Name, ac.deployAcquired(ctx, a)
	}
	// A switch only gains speed, so it does not wait for other runs.
	if other := ac.regrouped(ctx, a, shared); other != nil && a.Enter([]string{shared.Name}, true) == nil {
		shared, reload = other, true
	}
	return shared.Name, ac.resize(ctx, a, shared, reload)
}

func (ac *acquirer) resolveAcquisition(st *store.State, req AcquireRequest) (*acquisition, error) {
	if req.Spec.GetWorkload() == nil {
		return nil, invalid("the request has no deployment with a workload")
	}
	if err := identity.ValidName(req.Spec.Name); err != nil {
		return nil, invalid("deployment: %w", err)
	}
	want := operatorSpec(st, req.Spec)
	if err := checkSpec(want); err != nil {
		return nil, err
	}
	id, err := resolveModel(st, kindModel, want.Model)
	if err != nil {
		return nil, err
	}
	want.Model = id
	if err := completeLoRAs(st, want); err != nil {
		return nil, err
	}
	if want.With != "" {
		if want.With, err = resolveSecondModel(st, want); err != nil {
			return nil, err
		}
	}
	record := st.Models[id].Value
	a := &acquisition{AcquireRequest: req, st: st, want: want}
	a.model = sizing.Model{DType: cmp.Or(want.Dtype, record.GetDefaultDtype())}
	if a.model.Graph, err = deployedGraph(ac.graphs, st, &pb.Plan{StateBits: want.StateBits, Causal: want.Causal}, id); err != nil {
		return nil, invalid("%w", err)
	}
	if a.model.Graph == nil {
		return nil, invalid("model %s cannot be used; `distorch models` gives the reason", modelfiles.Names(st)[id])
	}
	if a.model.Graph.HasCaches() { // Concurrent runs would evict each other's caches, so they take turns.
		a.Enter = func(deployments []string, _ bool) error { return req.Enter(deployments, true) }
	}
	var covered sizing.Words
	for _, request := range append([]sizing.Words{want.Workload.Dims}, req.Also...) {
		words := workloadFor(record, want.Causal, request)
		if _, err := a.model.Graph.Request(words); err != nil {
			return nil, invalid("workload: %w", err)
		}
		if covered != nil {
			words = a.model.Cover(covered, words)
		}
		covered = words
	}
	want.Workload.Dims = covered
	return a, nil
}

// workloadFor returns a request as a complete workload, without the words that only runs have.
func workloadFor(r *pb.ModelRecord, isCausal bool, request sizing.Words) sizing.Words {
	words := maps.Clone(request)
	maps.DeleteFunc(words, func(word string, _ int64) bool { return strings.HasPrefix(word, "without_") })
	if p, err := specs.ParamsFor(r, isCausal); err == nil {
		return families.Workload(p, words)
	}
	return words
}

// models returns the id of the model, and of the second one of a pair.
func (a *acquisition) models() []string { return nonEmpty(a.want.Model, a.want.With) }

func nonEmpty(all ...string) []string {
	return slices.DeleteFunc(all, func(s string) bool { return s == "" })
}

// findShared returns a client's deployment with the wanted model and settings, or nil.
func (a *acquisition) findShared() *pb.DeploymentSpec {
	want := a.settings(a.want)
	for _, name := range append([]string{a.want.Name}, slices.Sorted(maps.Keys(a.st.Specs))...) {
		s := a.st.Specs[name].Value
		if s.GetClient() != "" && s.GetClient() != modelcache.StreamClient && s.GetFirst() == "" && s.GetRecorded() == nil && s.GetModel() == a.want.Model && proto.Equal(a.settings(s), want) {
			return s
		}
	}
	return nil
}

// settings returns the fields of a spec in which clients must agree to share it, with defaults
// filled in.
func (a *acquisition) settings(s *pb.DeploymentSpec) *pb.DeploymentSpec {
	record := a.st.Models[s.Model].Value
	out := &pb.DeploymentSpec{
		With: s.With, Dtype: cmp.Or(s.Dtype, record.GetDefaultDtype()), Objective: specs.Objective(record, s),
		Pins: s.Pins, Excludes: s.Excludes, Allocation: s.Allocation, Compat: s.Compat, VirtualVramBytes: s.VirtualVramBytes,
		Fit: s.Fit, ReserveBytes: s.ReserveBytes, Storage: s.Storage, Compute: s.Compute, Rebalance: s.Rebalance,
		Split: s.Split, Numerics: s.Numerics, Kv: s.Kv, StateBits: s.StateBits, Precision: s.Precision, Kernels: s.Kernels,
		Causal: s.Causal,
	}
	for _, l := range s.Loras {
		if !l.Brought {
			out.Loras = append(out.Loras, &pb.LoRA{Id: l.Id, Mode: l.Mode, Strength: l.Strength})
		}
	}
	return out
}

// needsReload reports whether a shared deployment, which may be nil, has other weights than its
// files. A prompt that began before the files changed gets an error instead: it must not mix both.
func (ac *acquirer) needsReload(a *acquisition, shared *pb.DeploymentSpec) (bool, error) {
	began, err := fileversion.Parse(a.Version)
	if err != nil {
		return false, toStatus(&InvalidError{err})
	}
	files := ac.indexer.Index(a.st).Originals
	now := files.Version(a.models()...)
	if len(began.Models) > 0 {
		began.Models = now.Models // the client names the models by id, and may use one of a pair alone
	}
	if began.Differs(now) {
		return false, status.Errorf(codes.FailedPrecondition, "the file %s was replaced while this prompt ran; queue the prompt again", modelfiles.Names(a.st)[a.want.Model])
	}
	return slices.ContainsFunc(nonEmpty(shared.GetName(), shared.GetSecond()), func(name string) bool {
		return a.st.Specs[name].Value != nil && files.HasStaleWeights(ac.statuses.statusOf(a.st, name))
	}), nil
}

// deployAcquired deploys the model under the client's name, replacing any deployment of that name.
func (ac *acquirer) deployAcquired(ctx context.Context, a *acquisition) error {
	if err := a.Enter(nonEmpty(a.want.Name, a.st.Specs[a.want.Name].Value.GetSecond()), true); err != nil {
		return err
	}
	p, err := ac.proposer.proposeWorkload(ctx, a.st, a.want, a.want.Workload)
	if err = cmp.Or(err, p.refusal(a.want.Name)); err != nil {
		return err
	}
	_, err = ac.deployer.deploy(ctx, &pb.DeployRequest{Spec: a.want})
	return err
}

// resize makes a shared deployment take the request. It keeps room for earlier requests too,
// unless the plan for that is worse than the plan for this request alone.
func (ac *acquirer) resize(ctx context.Context, a *acquisition, shared *pb.DeploymentSpec, reload bool) error {
	have, want := shared.GetWorkload(), a.want.Workload
	names := nonEmpty(shared.Name, shared.Second)
	fits := a.model.Admit(have.GetDims(), want.Dims) == nil && have.GetInFlight() >= want.InFlight && !reload
	plan := a.st.Plans[shared.Name].Value
	if fits && (isFullyResident(plan) || !a.model.IsOversized(have.GetDims(), want.Dims, findShrinkFraction(plan))) {
		return a.Enter(names, false)
	}
	if !fits {
		if err := a.Enter(names, true); err != nil {
			return err
		}
	}
	both := &pb.Workload{Dims: a.model.Cover(have.GetDims(), want.Dims), InFlight: max(have.GetInFlight(), want.InFlight)}
	best, err := ac.proposer.proposeWorkload(ctx, a.st, shared, both)
	if !proto.Equal(both, want) {
		alone, aloneErr := ac.proposer.proposeWorkload(ctx, a.st, shared, want)
		if err != nil || aloneErr == nil && best.isWorseThan(alone) {
			best, err = alone, aloneErr
		}
	}
	if err = cmp.Or(err, best.refusal(shared.Name)); err != nil {
		return err
	}
	// Shrinking only gains speed, so it does not wait for other runs.
	if fits && (proto.Equal(best.spec.Workload, have) || a.Enter(names, true) != nil) {
		return a.Enter(names, false)
	}
	return ac.deployer.writeResized(ctx, a.st, best)
}

// sized is a deployment planned for a workload. second is that of a pair, or nil.
type sized struct {
	spec, second *pb.DeploymentSpec
	proposals    []*reconcile.Proposal
	st           *store.State // for which the proposals were made
}

func (pr *proposer) proposeWorkload(ctx context.Context, st *store.State, spec *pb.DeploymentSpec, w *pb.Workload) (out sized, err error) {
	out.st = st
	asked := operatorSpec(st, spec)
	asked.Workload = w
	if second := st.Specs[spec.GetSecond()].Value; second != nil {
		asked.Loras = view.LoRAsOfPair(asked, second)
	}
	var p, q *reconcile.Proposal
	if out.spec, p, err = pr.proposeWithScan(ctx, st, asked); err != nil {
		return sized{}, toStatus(err)
	}
	if out.second, q, err = pr.proposeSecond(ctx, asked, out.spec, p); err != nil {
		return sized{}, toStatus(err)
	}
	if out.proposals = []*reconcile.Proposal{p}; q != nil {
		out.proposals = append(out.proposals, q)
	}
	return out, nil
}

// InfeasibleError reports that a deployment fits nowhere. Its gRPC code is FailedPrecondition.
type InfeasibleError struct {
	Deployment, Reason string
	Fault              *pb.NodeFault // may be nil
}

func (e *InfeasibleError) Error() string {
	return fmt.Sprintf("deployment %s fits nowhere: %s", e.Deployment, e.Reason)
}

// GRPCStatus returns the error as a gRPC status.
func (e *InfeasibleError) GRPCStatus() *status.Status {
	return status.New(codes.FailedPrecondition, e.Error())
}

// PausedError reports that a deployment fits nowhere until nodes resume. Its gRPC code is Unavailable.
type PausedError struct{ Reason string }

func (e *PausedError) Error() string { return e.Reason }

// GRPCStatus returns the error as a gRPC status.
func (e *PausedError) GRPCStatus() *status.Status { return status.New(codes.Unavailable, e.Reason) }

// refusal returns an error if the deployment fits nowhere.
func (s sized) refusal(name string) error {
	for _, p := range s.proposals {
		if p.Plan.Paused {
			return &PausedError{Reason: p.Plan.Infeasible}
		}
		if p.Err != nil {
			why := strings.TrimPrefix(p.Err.Error(), "deployment "+name+": ")
			fault := faults.OfRefusal(s.st, s.spec, convert.PlanToProto(&p.Plan))
			return &InfeasibleError{Deployment: name, Reason: why, Fault: fault}
		}
	}
	return nil
}

// writeResized writes the next generation of a deployment under its present id, so that agents
// keep the weights that they have loaded. Any client may do that, since the settings stay.
func (d *deployer) writeResized(ctx context.Context, st *store.State, s sized) error {
	var writes []store.Write[*pb.DeploymentSpec]
	for _, spec := range []*pb.DeploymentSpec{s.spec, s.second} {
		if spec == nil {
			continue
		}
		old := st.Specs[spec.Name]
		spec.Id, spec.Generation = old.Value.GetId(), old.Value.GetGeneration()+1
		writes = append(writes, store.Write[*pb.DeploymentSpec]{Key: store.SpecKey(spec.Name), Value: spec, Revision: old.Revision})
	}
	if _, err := store.UpdateAll(ctx, d.store, writes...); err != nil {
		return toStatus(fmt.Errorf("resize deployment %s: %w", s.spec.Name, err))
	}
	d.log.Info("deployment placed again for a request", "deployment", s.spec.Name, "generation", s.spec.Generation, "workload", s.spec.Workload.GetDims())
	return nil
}

// hashChangedFiles has nodes hash those originals of the models that may differ from a cached copy,
// from another file with the same id or from loaded weights. Without the hashes a plan could mix the old file and the new one.
func (ac *acquirer) hashChangedFiles(ctx context.Context, st *store.State, models ...string) {
	files := ac.indexer.Index(st)
	var wg sync.WaitGroup
	defer wg.Wait()
	for _, id := range models {
		isStale := func(name string) bool {
			return st.Specs[name].Value.GetModel() == id && files.Originals.HasStaleWeights(ac.statuses.statusOf(st, name))
		}
		hasCachedCopy := len(files.Holders[id]) > len(files.Originals.ByModel[id])
		for _, h := range files.Originals.ByModel[id] {
			n := st.Nodes[h.GetNode()].Value
			if n == nil || h.GetVerified() || h.GetProblem() != "" {
				continue
			}
			if !hasCachedCopy && len(h.GetPaths()) < 2 && !slices.ContainsFunc(slices.Collect(maps.Keys(st.Specs)), isStale) {
				continue
			}
			wg.Go(func() {
				err := ac.agents.Hash(ctx, n.GetAddress(), n.GetId(), &pb.HashRequest{Model: id}, func(*pb.HashProgress) error { return nil })
				if err != nil && ctx.Err() == nil && !errors.Is(err, agents.ErrUnconfigured) {
					ac.log.Warn("cannot hash a changed model file", "node", n.GetName(), "path", h.GetPath(), "error", err)
				}
			})
		}
	}
}
