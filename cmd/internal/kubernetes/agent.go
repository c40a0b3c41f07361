// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package kubernetes

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"maps"
	"sync"
	"time"

	"github.com/distorch/distorch/agent/calibration"
	"github.com/distorch/distorch/agent/directory"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/protocol"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// How often a pod checks for changed calibration files, and for the first one.
const uploadInterval, firstUploadInterval = time.Minute, time.Second

// Agent does the work that an agent needs in a pod, whose data directory is lost when the pod ends.
type Agent struct {
	Config       *config.Config
	Dir          identity.Dir
	Credentials  *identity.Credentials
	Calibrations calibration.Dir
	Log          *slog.Logger
}

// Prepare waits for the coordinators of a rolling upgrade, and restores the calibration
// that earlier pods measured on this machine. It also adds the
// machine's Kubernetes labels to labels, without replacing any. Both come from a coordinator, so
// that agents need no permission to read Kubernetes nodes. Outside a pod it does nothing.
func (a Agent) Prepare(ctx context.Context, coordinators []string, labels map[string]string) {
	if !a.Config.Kubernetes.Join {
		return
	}
	awaitProtocol(ctx, a.Log, func(ctx context.Context) (*protocol.Mismatch, error) {
		return directory.CompareProtocols(ctx, a.Credentials, coordinators)
	})
	kept, err := directory.Measured(ctx, a.Credentials, coordinators, nil)
	if err == nil {
		err = a.Calibrations.Take(kept)
	}
	if err != nil && ctx.Err() == nil {
		a.Log.Warn("cannot restore the calibration of earlier pods; calibrating again", "error", err)
	}
	found, err := directory.Labels(ctx, a.Credentials, coordinators)
	if err != nil && ctx.Err() == nil {
		a.Log.Warn("cannot read this machine's Kubernetes labels; plans ignore its rack and zone", "error", err)
	}
	for k, v := range found {
		if _, given := labels[k]; !given {
			labels[k] = v
		}
	}
}

// Run renews the pod's certificate and uploads its calibration until ctx ends. Outside a pod it
// returns at once.
func (a Agent) Run(ctx context.Context) error {
	if !a.Config.Kubernetes.Join {
		return nil
	}
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { a.uploadCalibration(ctx) })
	renewCertificate(ctx, a.Credentials, a.Log, func(ctx context.Context) (*identity.Credentials, error) {
		return joinByAccount(ctx, a.Config, a.Dir, identity.SlotNode, identity.RoleAgent, a.Credentials.Self().Name)
	})
	return nil
}

// uploadCalibration sends the calibration files to a coordinator whenever they change.
func (a Agent) uploadCalibration(ctx context.Context) {
	var last map[string][]byte
	for {
		now, err := a.Calibrations.Files()
		if err == nil && len(now) > 0 && !maps.EqualFunc(now, last, bytes.Equal) {
			cluster, known := a.Dir.Cluster()
			if err = known; err == nil {
				_, err = directory.Measured(ctx, a.Credentials, cluster.Coordinators, now)
			}
			if err == nil {
				last = now
			}
		}
		if err != nil && ctx.Err() == nil {
			a.Log.Debug("cannot upload this pod's calibration", "error", err)
		}
		wait := uploadInterval
		if len(now) == 0 {
			wait = firstUploadInterval
		}
		if !backoff.Sleep(ctx, wait) {
			return
		}
	}
}

// CalibrationStore returns the coordinator's handler for these uploads. It stores a node's files
// or, when given none, returns the stored ones.
func CalibrationStore(st *store.Store) func(ctx context.Context, name string, keep *pb.Measurements) (*pb.Measurements, error) {
	return func(ctx context.Context, name string, keep *pb.Measurements) (*pb.Measurements, error) {
		if len(keep.GetFiles()) == 0 {
			kept, err := store.Get(ctx, st, store.MeasuredKey(name))
			if errors.Is(err, store.ErrNotFound) {
				return nil, nil
			}
			return kept.Value, err
		}
		if err := calibration.CheckFiles(keep.Files); err != nil {
			return nil, err
		}
		_, err := store.Put(ctx, st, store.MeasuredKey(name), keep)
		return nil, err
	}
}
