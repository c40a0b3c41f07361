// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/distorch/distorch/cmd/internal/backup"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/ha"
	"github.com/distorch/distorch/cmd/internal/hostport"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// state opens the cluster's state, in the etcd inside unless there is another; stop is for
// what has started, after an error too.
func (c Coordinator) state(ctx context.Context, ca *identity.CA, k *ha.Membership) (etcd string, st *store.Store, stop func() error, err error) {
	if c.external() {
		return c.elsewhere(ctx, ca, k)
	}
	etcd, stopEtcd, err := c.etcd(ctx, ca, k)
	if err != nil {
		return "", nil, func() error { return nil }, err
	}
	urls := c.etcdHere(etcd, k)
	if len(urls) == 0 { // the one inside only learns from theirs
		urls = k.SavedEtcd()
	}
	st, err = c.openStore(ctx, k, urls)
	if err != nil {
		return "", nil, stopEtcd, fmt.Errorf("open the cluster's state: %w", err)
	}
	return etcd, st, func() error { return errors.Join(st.Close(), stopEtcd()) }, nil
}

// etcd starts the embedded server, and says where it listens.
func (c Coordinator) etcd(ctx context.Context, ca *identity.CA, k *ha.Membership) (listening string, stop func() error, err error) {
	e := c.Config.Coordinator.Etcd
	em, err := k.StartEtcd(ctx, store.EmbeddedConfig{
		PeerAddress: e.PeerListen,
		PeerAdvertise: func(listening string) string {
			return c.Reach.Addresses(hostport.WithPort(e.Advertise, listening), listening)[0]
		},
		Dir: filepath.Join(c.Dir.Path(), "etcd"), Address: e.ClientListen, Cluster: ca.Cluster(), Logger: c.Log,
		CertFile: c.Dir.CertFile(identity.SlotEtcd), KeyFile: c.Dir.KeyFile(identity.SlotEtcd), CAFile: c.Dir.CAFile(),
		QuotaBytes: int64(e.Quota), Volatile: c.Volatile,
	})
	if err != nil {
		return "", nil, backup.ExplainDamage(c.Dir, err)
	}
	return em.Address(), em.Close, nil
}

func (c Coordinator) openStore(ctx context.Context, k *ha.Membership, urls []string) (*store.Store, error) {
	tls := k.Credentials().ClientTLS(identity.ALPNControl, identity.Expect{Roles: []identity.Role{identity.RoleEtcd}})
	e := c.Config.Coordinator.Etcd
	ca, err := c.Dir.CA()
	if err != nil {
		return nil, err
	}
	removalKey, err := ca.RemovalKey()
	if err != nil {
		return nil, err
	}
	if c.external() && e.CAFile != "" {
		if tls, err = externalTLS(e); err != nil {
			return nil, err
		}
	}
	return ha.AwaitStore(ctx, c.Log, func(ctx context.Context) (*store.Store, error) {
		return store.Open(ctx, store.Config{
			Endpoints: urls, Prefix: e.Prefix, TLS: tls, Logger: c.Log, LeaseFile: filepath.Join(c.Dir.Path(), "leading"), Gone: k.AwaitLeaderFailure, Lost: k.QuorumError,
			RemovalKey: removalKey,
		})
	})
}

// etcdHere is where agents and commands of this machine reach etcd; nothing as long as the
// one inside only learns from others.
func (c Coordinator) etcdHere(listening string, k *ha.Membership) []string {
	if c.external() || k.IsVoter() {
		return hostport.URLs([]string{hostport.Loopback(listening)})
	}
	return nil
}

// external says whether the state is in an etcd that is not the one inside.
func (c Coordinator) external() bool { return len(c.Config.Coordinator.Etcd.Endpoints) > 0 }

// elsewhere opens a state that is in an etcd of the user's. Agents reach it through this
// coordinator, at the port that the one inside would have.
func (c Coordinator) elsewhere(ctx context.Context, ca *identity.CA, k *ha.Membership) (gate string, st *store.Store, stop func() error, err error) {
	none := func() error { return nil }
	var urls []string
	for _, e := range c.Config.Coordinator.Etcd.Endpoints {
		urls = append(urls, "https://"+strings.TrimPrefix(e, "https://"))
	}
	st, err = c.openStore(ctx, k, urls)
	if err != nil {
		return "", nil, none, fmt.Errorf("open the cluster's state: %w", err)
	}
	if err := st.Own(ctx, ca.Cluster()); err != nil {
		if theirs, ok := errors.AsType[*store.OwnedError](err); ok {
			const out = "cluster %.80s has its state there already, and this is cluster %s: choose another coordinator.etcd.prefix (etcd.prefix in the Helm chart). If that one is gone for good, this removes what it left: etcdctl del --prefix %s/distorch/"
			err = fmt.Errorf(out, theirs.Cluster, ca.Cluster(), c.Config.Coordinator.Etcd.Prefix)
		}
		return "", nil, st.Close, fmt.Errorf("etcd at %s: %w", strings.Join(urls, ", "), err)
	}
	creds, err := c.Dir.Load(identity.SlotEtcd)
	if err != nil {
		return "", nil, st.Close, err
	}
	g, err := st.OpenGate(ctx, store.GateConfig{
		Address: c.Config.Coordinator.Etcd.ClientListen, TLS: creds.ServerTLS([]string{identity.ALPNControl}), Cluster: ca.Cluster(),
	})
	if err != nil {
		return "", nil, st.Close, err
	}
	return g.Address(), st, func() error { return errors.Join(g.Close(), st.Close()) }, nil
}

// externalTLS is for an etcd that is not distorch's own: its CA and the
// certificate that it knows us by.
func externalTLS(e config.Etcd) (*tls.Config, error) {
	pem, err := os.ReadFile(e.CAFile)
	if err != nil {
		return nil, fmt.Errorf("coordinator.etcd.ca_file: %w", err)
	}
	pool := x509.NewCertPool()
	if !pool.AppendCertsFromPEM(pem) {
		return nil, fmt.Errorf("coordinator.etcd.ca_file: %s holds no PEM certificate", e.CAFile)
	}
	out := &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: pool}
	if e.CertFile == "" { // it asks for none
		return out, nil
	}
	cert, err := tls.LoadX509KeyPair(e.CertFile, e.KeyFile)
	if err != nil {
		return nil, fmt.Errorf("coordinator.etcd.cert_file and key_file: %w", err)
	}
	out.Certificates = []tls.Certificate{cert}
	return out, nil
}
