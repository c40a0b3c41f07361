// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package kubernetes

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"time"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/ha"
	"github.com/distorch/distorch/cmd/internal/hostport"
	"github.com/distorch/distorch/cmd/internal/machine"
	"github.com/distorch/distorch/internal/backoff"
	"github.com/distorch/distorch/transport/identity"
)

const (
	maxJoinRetry     = 3 * time.Second
	minRenewInterval = 10 * time.Minute
	maxAccountBytes  = 64 << 10
)

// JoinByAccount gets a pod an identity through its service account, or renews its certificate. A
// pod without a valid certificate waits until a coordinator answers. An empty name stands for the
// name of the pod's machine.
func JoinByAccount(ctx context.Context, cfg *config.Config, dir identity.Dir, slot identity.Slot, role identity.Role, name string, log *slog.Logger) error {
	return retryJoin(ctx, log, "join by this pod's service account", func() error {
		_, err := joinByAccount(ctx, cfg, dir, slot, role, name)
		if creds, known := dir.Load(slot); err != nil && known == nil && time.Now().Before(creds.NotAfter()) && identity.Unsure(err) {
			log.Info("cannot renew this pod's certificate yet; using the current one", "error", err)
			return nil
		}
		return machine.ExplainFullDisk(dir, err)
	})
}

// retryJoin calls try with exponential backoff until it succeeds, fails permanently, or ctx ends.
func retryJoin(ctx context.Context, log *slog.Logger, what string, try func() error) error {
	began, warned := time.Now(), time.Time{}
	for delay := ha.RetryInterval; ; delay = min(delay*3/2, maxJoinRetry) {
		err := try()
		if err == nil || !identity.Later(err) {
			return err
		}
		if now := time.Now(); ctx.Err() == nil && now.Sub(warned) >= ha.WarnInterval {
			log.Warn("waiting for another coordinator", "to", what, "for", now.Sub(began).Round(time.Second), "error", err)
			warned = now
		}
		if !backoff.Sleep(ctx, delay) {
			return fmt.Errorf("%s: %w", what, errors.Join(context.Cause(ctx), err))
		}
	}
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
