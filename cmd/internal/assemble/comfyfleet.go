// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"sync"

	"github.com/distorch/distorch/cmd/internal/kubernetes"
	"github.com/distorch/distorch/coordinator/comfy/fleet"
	"github.com/distorch/distorch/internal/wholefile"
)

// isComfyHost reports whether this is the machine that comfy.host names.
func isComfyHost(host string) bool {
	name, err := os.Hostname()
	return host == "" || err == nil && host == name
}

// fleet returns the autoscaler that has Kubernetes run as many workers as the queue needs.
func (c Coordinator) fleet(a *comfyAPI) (*fleet.Fleet, error) {
	k, s := c.Config.Kubernetes, c.Config.Comfy.Scale
	api, err := kubernetes.Connect(k)
	if err != nil {
		return nil, fmt.Errorf("scale ComfyUI workers (comfy.scale.statefulset): %w", err)
	}
	namespace, err := api.Namespace()
	if err != nil {
		return nil, fmt.Errorf("scale ComfyUI workers (comfy.scale.statefulset): %w", err)
	}
	return fleet.New(fleet.Config{
		Runner: kubernetes.Workers{API: api, Namespace: namespace, Name: s.StatefulSet},
		Limits: fleet.Limits{Min: s.Min, Max: s.Max, Prompts: s.Prompts, Idle: s.Idle}, Demand: a.demand, Log: c.Log,
	})
}

// demand returns the load that determines the number of workers.
func (a *comfyAPI) demand() fleet.Demand {
	pending, running := a.server.Waiting()
	d := fleet.Demand{Prompts: pending + running, Asked: a.server.Asked() || !a.pool.Knows()}
	for _, w := range a.pool.State() {
		if w.Scaled && (w.Busy || w.Queued > 0) {
			d.Busy++
		}
	}
	return d
}

// comfyConnection is the connection string of autoscaled workers, which is kept across restarts.
type comfyConnection struct {
	client, file string
	mu           sync.Mutex
}

// connection implements pool.Config.Connection.
func (a *comfyAPI) connection(ctx context.Context) (string, error) {
	a.mu.Lock()
	co := a.cluster
	a.mu.Unlock()
	if co == nil {
		return "", errors.New("the coordinator is still starting")
	}
	a.line.mu.Lock()
	defer a.line.mu.Unlock()
	kept, err := os.ReadFile(a.line.file)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return "", err
	}
	line, err := co.ComfyConnection(ctx, a.line.client, string(kept))
	if err != nil || line == string(kept) {
		return line, err
	}
	return line, wholefile.Bytes(a.line.file, wholefile.Private, []byte(line))
}
