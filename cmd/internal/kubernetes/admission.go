// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package kubernetes

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/cmd/internal/config"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// accounts admits pods whose service account tokens the API server confirms.
type accounts struct {
	api     *API
	allowed map[string][]string // service accounts by role
	marker  haMarker
	store   *store.Store
	log     *slog.Logger
}

// Admission returns the API server and the admission of pods by service account. Both are nil if
// the configuration lets no service account join.
func Admission(k config.Kubernetes, st *store.Store, log *slog.Logger) (*API, identity.Accounts, error) {
	if len(k.Accounts) == 0 {
		return nil, nil, nil
	}
	api, err := Connect(k)
	if err != nil {
		return nil, nil, err
	}
	allowed, err := k.AccountsOf()
	if err != nil {
		return nil, nil, err
	}
	return api, &accounts{api: api, allowed: allowed, marker: haMarker{api, k.ConfigMap}, store: st, log: log}, nil
}

// Admit implements identity.Accounts.
func (a *accounts) Admit(ctx context.Context, app identity.Application) (string, error) {
	pod, err := a.api.Review(ctx, app.Token)
	if wrong, ok := errors.AsType[*TokenError](err); ok {
		return "", &identity.JoinError{Message: "Kubernetes rejects this pod's service account: " + wrong.Reason}
	}
	if err != nil {
		return "", fmt.Errorf("verify a pod's token with Kubernetes: %w", err)
	}
	if !slices.Contains(a.allowed[string(app.Role)], pod.Account) {
		return "", &identity.JoinError{Message: fmt.Sprintf("service account %s may not join as %s; add it to the coordinator's kubernetes.accounts", pod.Account, app.Role)}
	}
	switch app.Role {
	case identity.RoleAgent:
		return a.admitAgent(ctx, app, pod)
	case identity.RoleCoordinator:
		return a.admitCoordinator(ctx, app, pod)
	}
	return certificateName(pod.Name), nil
}

// admitAgent reserves a node name for a pod: the name of its machine, optionally followed by an
// underscore and a suffix. No other machine can have such a name.
func (a *accounts) admitAgent(ctx context.Context, app identity.Application, pod Pod) (string, error) {
	if pod.Node == "" {
		return "", &identity.JoinError{Message: "the pod's token does not name its node; this requires Kubernetes 1.30 or newer"}
	}
	name := app.Name
	if name == "" {
		name = pod.Node
	}
	if name != pod.Node && !strings.HasPrefix(name, pod.Node+"_") {
		return "", &identity.JoinError{Message: fmt.Sprintf("a pod on node %s may be called %s, or %s_ followed by a suffix, but not %.300q; omit --name", pod.Node, pod.Node, pod.Node, name)}
	}
	if err := identity.ValidName(name); err != nil {
		return "", &identity.JoinError{Message: err.Error()}
	}
	err := a.store.ClaimForPod(ctx, name, &pb.PodRecord{KeyHash: app.KeyHash, Account: pod.Account, Pod: pod.Name, PodUid: pod.UID, Machine: pod.Node})
	switch {
	case errors.Is(err, store.ErrHeld):
		return "", &identity.JoinError{Later: true, Message: fmt.Sprintf("node %s still has another pod; two pods on one machine need different names, such as --name %s_2", name, pod.Node)}
	case errors.Is(err, store.ErrShutOut):
		return "", &identity.JoinError{Message: err.Error()}
	}
	return name, err
}

// admitCoordinator admits a pod as a coordinator. A StatefulSet has one pod of each name, so an
// earlier coordinator of that name is removed.
func (a *accounts) admitCoordinator(ctx context.Context, app identity.Application, pod Pod) (string, error) {
	if err := store.Delete(ctx, a.store, store.RemovedKey(app.NodeID), 0); err != nil { // it may have been removed before
		return "", err
	}
	if err := a.marker.set(ctx); err != nil {
		return "", fmt.Errorf("record in the ConfigMap that there are several coordinators: %w", err)
	}
	all, err := store.List(ctx, a.store, store.Coordinators())
	if err != nil {
		return "", err
	}
	for _, e := range all.Entries {
		if e.Value.GetName() != pod.Name || e.Value.GetId() == app.NodeID {
			continue
		}
		if _, err := store.Put(ctx, a.store, store.RemovedKey(e.Value.GetId()), &pb.RemovedRecord{Name: pod.Name, SinceUnix: time.Now().Unix()}); err != nil {
			return "", err
		}
		if err := store.Delete(ctx, a.store, store.CoordinatorKey(e.Value.GetId()), 0); err != nil {
			return "", err
		}
		a.log.Info("coordinator replaced: its pod has a new volume claim", "name", pod.Name, "id", e.Value.GetId())
	}
	return certificateName(pod.Name), nil
}

// certificateName shortens a pod's name until it is valid in a certificate.
func certificateName(name string) string {
	for identity.ValidName(name) != nil && len(name) > 1 {
		name = name[:len(name)-1]
	}
	return name
}
