// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/modelcache"
	"github.com/distorch/distorch/coordinator/internal/specs"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

func isNotFound(err error) bool { return status.Code(err) == codes.NotFound }

// deployer writes and removes the specs of deployments.
type deployer struct {
	reader   *stateReader
	proposer *proposer
	store    *store.Store
	cache    *modelcache.Cache
	log      *slog.Logger
}

// deploy implements [Coordinator.Deploy].
func (d *deployer) deploy(ctx context.Context, req *pb.DeployRequest) (*pb.DeployResponse, error) {
	st, err := d.reader.read(ctx)
	if err == nil {
		st, err = d.proposer.nodeFiles.listNamed(ctx, st, specFiles(req.GetSpec())...)
	}
	if err != nil {
		return nil, err
	}
	name := req.GetSpec().GetName()
	if err := identity.ValidName(name); req.GetSpec() != nil && err != nil {
		return nil, toStatus(invalid("deployment: %w", err))
	}
	before := st.Specs[name]
	if first := before.Value.GetFirst(); first != "" {
		return nil, toStatus(secondModelError(name, first))
	}
	asked := operatorSpec(st, req.GetSpec())
	spec, p, err := d.proposer.proposeWithScan(ctx, st, asked)
	if err != nil {
		return nil, toStatus(err)
	}
	second, _, err := d.proposer.proposeSecond(ctx, asked, spec, p)
	if err != nil {
		return nil, toStatus(err)
	}
	client, _ := Client(ctx)
	if spec.Client = client; before.Value != nil && (client != "" || specs.IsSame(before.Value, req.GetSpec(), spec)) {
		spec.Client = before.Value.GetClient() // the creator
	}
	if before.Value != nil {
		spec.Owner = before.Value.GetOwner()
	}
	switch {
	case req.GetIfChanged() && specs.IsSame(before.Value, req.GetSpec(), spec) && specs.HasSameLoRAs(st.Specs[spec.GetSecond()].Value, second):
		d.loadForOperator(ctx, st, before.Value)
		return &pb.DeployResponse{Spec: before.Value, Second: st.Specs[before.Value.GetSecond()].Value}, nil
	case before.Value != nil:
		if err := d.mayChange(ctx, before.Value); err != nil {
			return nil, toStatus(err)
		}
	}
	writes, err := pairWrites(st, spec, second)
	if err != nil {
		return nil, toStatus(err)
	}
	_, err = store.UpdateAll(ctx, d.store, writes...)
	if errors.Is(err, store.ErrConflict) {
		err = fmt.Errorf("deployment %s: someone else changed it at the same time; check it and try again: %w", name, err)
	}
	if err != nil {
		return nil, toStatus(err)
	}
	d.log.Info("deployment changed", "deployment", name, "generation", spec.Generation, "model", spec.ModelName)
	d.loadForOperator(ctx, st, spec)
	return &pb.DeployResponse{Spec: spec, Second: second}, nil
}

// loadForOperator loads a cache entry that an operator has deployed again. It would otherwise stay
// evicted unless the caller waits for it with StatusRequest.load.
func (d *deployer) loadForOperator(ctx context.Context, st *store.State, spec *pb.DeploymentSpec) {
	if _, isClient := Client(ctx); !isClient {
		d.cache.Reserve(ctx, "", st, spec)
	}
}

// undeploy implements [Coordinator.Undeploy].
func (d *deployer) undeploy(ctx context.Context, req *pb.UndeployRequest) (*pb.UndeployResponse, error) {
	st, err := d.reader.read(ctx)
	if err != nil {
		return nil, err
	}
	name := req.GetName()
	e, ok := st.Specs[name]
	if !ok {
		return nil, toStatus(unknownDeployment(st, name))
	}
	if err := d.mayChange(ctx, e.Value); err != nil {
		return nil, toStatus(err)
	}
	if first := e.Value.GetFirst(); first != "" && st.Specs[first].Value != nil {
		return nil, toStatus(secondModelError(name, first))
	}
	writes := []store.Write[*pb.DeploymentSpec]{{Key: store.SpecKey(name), Revision: e.Revision}}
	if second := e.Value.GetSecond(); st.Specs[second].Value.GetFirst() == name {
		writes = append(writes, store.Write[*pb.DeploymentSpec]{Key: store.SpecKey(second), Revision: st.Specs[second].Revision})
	}
	if _, err := store.UpdateAll(ctx, d.store, writes...); err != nil {
		return nil, toStatus(fmt.Errorf("undeploy %s: %w", name, err))
	}
	d.log.Info("deployment removed", "deployment", name)
	return &pb.UndeployResponse{}, nil
}

// mayChange rejects a client's change to a deployment that it did not create. A token with the
// scopes run, deploy and lend may also change those of other clients. Only operators change an
// operator's deployment.
func (d *deployer) mayChange(ctx context.Context, spec *pb.DeploymentSpec) error {
	client, ok := Client(ctx)
	switch {
	case !ok || client == spec.GetClient():
		return nil
	case spec.GetClient() == "":
		return fmt.Errorf("client %s: %w: deployment %s was made by an operator; use another name, or ask an operator to change it", client, errForbidden, spec.GetName())
	}
	record, err := store.Get(ctx, d.store, store.ClientKey(client))
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return err
	}
	for _, scope := range []Scope{ScopeRun, ScopeDeploy, ScopeLend} {
		if !slices.Contains(record.Value.GetScopes(), string(scope)) {
			return fmt.Errorf("client %s: %w: deployment %s was made by client %s, and this token may change only its own deployments; use another name, or a token with the scopes run, deploy and lend", client, errForbidden, spec.GetName(), spec.GetClient())
		}
	}
	return nil
}

func unknownDeployment(st *store.State, name string) error {
	var names []string
	for n := range st.Specs {
		names = append(names, n)
	}
	slices.Sort(names)
	return &UnknownError{Kind: "deployment", Name: name, Nearest: nearest(name, names), Advice: "`distorch deployments` lists the names"}
}
