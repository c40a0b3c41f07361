// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package kubernetes

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// machineCheckInterval is how often a coordinator looks for deleted machines.
const machineCheckInterval = 30 * time.Second

// CollectNodes removes the nodes whose machines Kubernetes has deleted, until ctx ends. It returns
// at once if api is nil.
func CollectNodes(ctx context.Context, api *API, st *store.Store, log *slog.Logger) error {
	if api == nil {
		return nil
	}
	warned := false
	for backoff.Sleep(ctx, machineCheckInterval) {
		err := RemoveDeletedMachines(ctx, api.HasNode, st, log)
		if err != nil && ctx.Err() == nil && !warned {
			log.Warn("cannot check for deleted machines; their nodes stay listed until `distorch nodes remove`", "error", err)
		}
		warned = err != nil
	}
	return nil
}

// RemoveDeletedMachines removes every node that is not running and whose machine does not exist.
func RemoveDeletedMachines(ctx context.Context, exists func(ctx context.Context, name string) (bool, error), st *store.Store, log *slog.Logger) error {
	pods, err := store.List(ctx, st, store.Pods())
	if err != nil {
		return err
	}
	for _, e := range pods.Entries {
		id, err := identity.NodeIDOf(e.Value.GetKeyHash())
		if err != nil {
			return err
		}
		if _, err := store.Get(ctx, st, store.NodeKey(id)); !errors.Is(err, store.ErrNotFound) {
			if err != nil {
				return err
			}
			continue // a running node stays, whatever Kubernetes reports
		}
		if found, err := exists(ctx, e.Value.GetMachine()); err != nil {
			return err
		} else if found {
			continue
		}
		if err := st.RemovePodNode(ctx, e); err != nil {
			return err
		}
		log.Info("node removed: its machine was deleted from Kubernetes", "node", e.Part(1))
	}
	return nil
}

// MachineLabels returns a function that gets the placement labels of the machine of a node's pod.
// It returns nil if api is nil.
func MachineLabels(api *API, st *store.Store) func(ctx context.Context, name string) (map[string]string, error) {
	if api == nil {
		return nil
	}
	return func(ctx context.Context, name string) (map[string]string, error) {
		pod, err := store.Get(ctx, st, store.PodKey(name))
		if errors.Is(err, store.ErrNotFound) { // it joined by a token
			return nil, nil
		}
		if err != nil {
			return nil, err
		}
		labels, err := api.NodeLabels(ctx, pod.Value.GetMachine())
		maps.DeleteFunc(labels, func(key, _ string) bool { return !isPlacementLabel(key) })
		return labels, err
	}
}

// isPlacementLabel reports whether a label describes a machine's location or hardware.
func isPlacementLabel(key string) bool {
	return slices.Contains([]string{"rack", "zone", "node.kubernetes.io/instance-type"}, key) || strings.Contains(key, "rdma") ||
		slices.ContainsFunc([]string{"topology.kubernetes.io/", "nvidia.com/gpu.", "amd.com/gpu.", "gpu.intel.com/"}, func(p string) bool { return strings.HasPrefix(key, p) })
}

// UnschedulableNodes returns a function that lists the nodes whose machines are cordoned in
// Kubernetes. It returns nil if api is nil.
func UnschedulableNodes(api *API, st *store.Store) func(ctx context.Context) ([]string, error) {
	if api == nil {
		return nil
	}
	return func(ctx context.Context) (names []string, err error) {
		machines, err := api.Unschedulable(ctx)
		if err != nil || len(machines) == 0 {
			return nil, err
		}
		pods, err := store.List(ctx, st, store.Pods())
		if err != nil {
			return nil, err
		}
		for _, e := range pods.Entries {
			if slices.Contains(machines, e.Value.GetMachine()) {
				names = append(names, e.Part(1))
			}
		}
		return names, nil
	}
}
