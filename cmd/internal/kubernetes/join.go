// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package kubernetes

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/ha"
	"github.com/distorch/distorch/cmd/internal/hostport"
	"github.com/distorch/distorch/cmd/internal/machine"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/wholefile"
	"github.com/distorch/distorch/transport/identity"
)

const (
	minRenewInterval = 10 * time.Minute
	maxAccountBytes  = 64 << 10
)

// JoinByAccount gets a pod an identity through its service account, or renews its certificate. A
// pod without a valid certificate waits until a coordinator answers. An empty name stands for the
// name of the pod's machine.
func JoinByAccount(ctx context.Context, cfg *config.Config, dir identity.Dir, slot identity.Slot, role identity.Role, name string, log *slog.Logger) error {
	return ha.RetryJoin(ctx, log, "join by this pod's service account", identity.Later, func() error {
		_, err := joinByAccount(ctx, cfg, dir, slot, role, name)
		if creds, known := dir.Load(slot); err != nil && known == nil && time.Now().Before(creds.NotAfter()) && identity.Unsure(err) {
			log.Info("cannot renew this pod's certificate yet; using the current one", "error", err)
			return nil
		}
		return machine.ExplainFullDisk(dir, err)
	})
}

func joinByAccount(ctx context.Context, cfg *config.Config, dir identity.Dir, slot identity.Slot, role identity.Role, name string) (*identity.Credentials, error) {
	addresses := []string{cfg.Client.Coordinator}
	if known, err := dir.Cluster(); err == nil {
		addresses = hostport.Union(addresses, known.Coordinators)
	}
	account, err := readAccount(cfg, addresses)
	if err != nil {
		return nil, err
	}
	return identity.JoinAccount(ctx, dir, slot, role, account, name)
}

// readAccount reads the pod's credentials. They are not cached, because the kubelet rotates the
// token.
func readAccount(cfg *config.Config, addresses []string) (identity.Account, error) {
	ca, err := readAccountFile("kubernetes.ca_file", cfg.Kubernetes.CAFile)
	if err != nil {
		return identity.Account{}, err
	}
	token, err := readAccountFile("kubernetes.token_file", cfg.Kubernetes.TokenFile)
	return identity.Account{Addresses: addresses, CA: ca, Token: strings.TrimSpace(string(token))}, err
}

// readAccountFile reads the file that a configuration key names. A missing file is a permanent
// error, because the kubelet mounts all volumes before the pod starts.
func readAccountFile(key, path string) ([]byte, error) {
	info, err := os.Stat(path)
	if err == nil && info.Size() > maxAccountBytes {
		err = fmt.Errorf("%s has %d bytes, at most %d", path, info.Size(), maxAccountBytes)
	}
	var raw []byte
	if err == nil {
		raw, err = os.ReadFile(path)
	}
	if err != nil {
		return nil, &identity.JoinError{Here: true, Message: fmt.Sprintf("%s: %v; the pod needs a projected volume with a token for the audience %s and the cluster's ca.crt", key, err, Audience)}
	}
	return raw, nil
}

// renewCertificate renews a certificate when a third of its lifetime has passed, until ctx ends. It
// waits at least minRenewInterval, because no renewal extends a certificate beyond the cluster's
// CA.
func renewCertificate(ctx context.Context, creds *identity.Credentials, log *slog.Logger, join func(context.Context) (*identity.Credentials, error)) {
	for backoff.Sleep(ctx, max(time.Until(creds.NotAfter().Add(-identity.AccountLifetime*2/3)), minRenewInterval)) {
		later, err := join(ctx)
		if err == nil {
			err = creds.Renew(later)
		}
		if err != nil && ctx.Err() == nil {
			log.Warn("cannot renew this pod's certificate; retrying later", "ends", creds.NotAfter().Format(time.DateTime), "error", err)
		}
	}
}

// haMarkerKey records in the ConfigMap that the cluster has had several coordinators. A coordinator
// that has lost its data then waits for its peers instead of starting a new cluster.
const haMarkerKey = "several-coordinators"

// haMarker reads and writes that record.
type haMarker struct {
	api       *API
	configMap string // empty if there is none
}

func (s haMarker) isSet(ctx context.Context) (bool, error) {
	if s.configMap == "" {
		return false, nil
	}
	namespace, err := s.api.Namespace()
	if err != nil {
		return false, err
	}
	data, err := s.api.ConfigMap(ctx, namespace, s.configMap)
	if errors.Is(err, ErrNotFound) {
		return false, nil
	}
	return data[haMarkerKey] != "", err
}

func (s haMarker) set(ctx context.Context) error {
	if s.configMap == "" {
		return nil
	}
	namespace, err := s.api.Namespace()
	if err != nil {
		return err
	}
	return s.api.SetConfigMap(ctx, namespace, s.configMap, map[string]string{haMarkerKey: "true"})
}

// JoinPeers makes a pod a coordinator of the cluster that the other pods of its StatefulSet run,
// unless it is one already. The first of kubernetes.coordinators starts the cluster if none exists.
func JoinPeers(ctx context.Context, cfg *config.Config, dir identity.Dir, log *slog.Logger) error {
	k := cfg.Kubernetes
	own := func(address string) bool { return slices.Contains(cfg.Coordinator.Advertise, address) }
	if len(k.Coordinators) < 2 {
		return nil
	}
	if !slices.ContainsFunc(k.Coordinators, own) {
		return fmt.Errorf("kubernetes.coordinators lists %v, but none of them is this coordinator's coordinator.advertise %v", k.Coordinators, cfg.Coordinator.Advertise)
	}
	if _, err := dir.Cluster(); !errors.Is(err, identity.ErrNotJoined) {
		return err // already joined, or about to start the cluster
	}
	others := slices.DeleteFunc(slices.Clone(k.Coordinators), own)
	api, err := Connect(k)
	if err != nil {
		return err
	}
	return joinPeers(ctx, cfg, dir, others, own(k.Coordinators[0]), haMarker{api, k.ConfigMap}, log)
}

func joinPeers(ctx context.Context, cfg *config.Config, dir identity.Dir, others []string, first bool, s haMarker, log *slog.Logger) error {
	return ha.RetryJoin(ctx, log, "join the other coordinators, which have the cluster's state", identity.Later, func() error {
		err := joinPeer(ctx, cfg, dir, others)
		if err == nil || !first || !identity.Later(err) {
			return machine.ExplainFullDisk(dir, err)
		}
		isSet, unknown := s.isSet(ctx)
		if unknown == nil && !isSet {
			return nil
		}
		return errors.Join(err, unknown)
	})
}

// joinPeer makes one attempt to join. It saves the peers first, because a coordinator without peers
// starts a new cluster.
func joinPeer(ctx context.Context, cfg *config.Config, dir identity.Dir, others []string) error {
	account, err := readAccount(cfg, others)
	if err != nil {
		return err
	}
	cluster, err := account.Cluster()
	if err != nil {
		return err
	}
	if err := ha.SavePeers(dir, identity.Cluster{ID: cluster, Coordinators: others}); err != nil {
		return err
	}
	if _, err := identity.JoinAccount(ctx, dir, identity.SlotCoordinator, identity.RoleCoordinator, account, ""); err != nil {
		if _, known := dir.Cluster(); errors.Is(known, identity.ErrNotJoined) {
			err = errors.Join(err, ha.SavePeers(dir, identity.Cluster{}))
		}
		return err
	}
	joined, err := dir.Cluster()
	if err != nil {
		return err
	}
	return ha.SavePeers(dir, identity.Cluster{ID: joined.ID, Coordinators: hostport.Union(others, joined.Coordinators), Etcd: joined.Etcd})
}

// JoinPeersAgain lets a removed coordinator join again, but only in a new pod. A file in the pod's
// temporary directory marks the pod that was removed. With served, this process was a coordinator
// until now. If again is false, the error extends why, which is the error of the removal.
func JoinPeersAgain(ctx context.Context, cfg *config.Config, dir identity.Dir, served bool, why error, log *slog.Logger) (again bool, err error) {
	creds, err := dir.Load(identity.SlotCoordinator)
	if err != nil {
		return false, errors.Join(why, err)
	}
	marker := filepath.Join(os.TempDir(), "distorch-removed-"+creds.Self().ID)
	stays := fmt.Errorf("%w; in Kubernetes, delete its pod: the next one joins again", why)
	if served {
		return false, errors.Join(stays, wholefile.Bytes(marker, wholefile.Private, nil))
	}
	if _, err := os.Stat(marker); err == nil {
		return false, stays
	}
	others := slices.DeleteFunc(slices.Clone(cfg.Kubernetes.Coordinators), func(a string) bool { return slices.Contains(cfg.Coordinator.Advertise, a) })
	if len(others) == 0 {
		return false, why
	}
	log.Info("rejoining the other coordinators after a removal")
	if err := joinPeers(ctx, cfg, dir, others, false, haMarker{}, log); err != nil {
		return false, errors.Join(why, err)
	}
	return true, ha.SetEtcdAside(dir)
}

// IsScaledDown reports whether the StatefulSet was scaled down so that the pod with a name is no
// longer wanted. An empty name stands for the host name. Scaling to zero pauses the cluster, so no
// coordinator leaves then.
func IsScaledDown(ctx context.Context, api *API, name string) (bool, error) {
	if api == nil {
		return false, nil
	}
	host, err := os.Hostname()
	if name == "" && err != nil {
		return false, err
	}
	pod := cmp.Or(name, host)
	last := strings.LastIndexByte(pod, '-')
	number, err := strconv.Atoi(pod[last+1:])
	if last < 1 || err != nil {
		return false, nil // not a pod of a StatefulSet
	}
	namespace, err := api.Namespace()
	if err != nil {
		return false, err
	}
	wanted, err := Workers{API: api, Namespace: namespace, Name: pod[:last]}.Scale(ctx)
	if errors.Is(err, ErrNotFound) {
		return false, nil // the chart was uninstalled, and the state is kept
	}
	return err == nil && wanted > 0 && number >= wanted, err
}
