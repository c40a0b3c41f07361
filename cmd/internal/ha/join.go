// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ha

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/cmd/internal/backup"
	"github.com/distorch/distorch/cmd/internal/hostport"
	"github.com/distorch/distorch/cmd/internal/machine"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/internal/base/wholefile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// admitTimeout bounds one request to admit or remove a coordinator.
const admitTimeout = 15 * time.Second

// Join makes this machine another coordinator of the cluster of a token, unless it is one already.
// With again, a coordinator that was removed joins with a new etcd.
func Join(ctx context.Context, dir identity.Dir, token string, again bool) error {
	t, err := identity.ParseToken(token)
	if err != nil {
		return err
	}
	known, err := dir.Cluster()
	if err != nil && !errors.Is(err, identity.ErrNotJoined) {
		return err
	}
	first := !again && (err != nil || known.ID == t.Cluster)
	if _, err := dir.CA(); err == nil && first && known.ID == t.Cluster {
		return nil // already joined, and the token may be used up
	}
	name, err := machine.NodeName()
	if err != nil {
		return err
	}
	if first { // saved before the identity, because a coordinator without peers starts a new cluster
		if err := SavePeers(dir, identity.Cluster{ID: t.Cluster, Coordinators: t.Addresses}); err != nil {
			return machine.ExplainFullDisk(dir, err)
		}
	}
	if _, err := identity.JoinCoordinator(ctx, dir, t, name); err != nil {
		if _, none := dir.CA(); first && none != nil {
			err = errors.Join(err, SavePeers(dir, identity.Cluster{}))
		}
		return machine.ExplainFullDisk(dir, err)
	}
	cluster, err := dir.Cluster()
	if err != nil {
		return err
	}
	if again {
		if err := SetEtcdAside(dir); err != nil {
			return err
		}
	}
	return machine.ExplainFullDisk(dir, SavePeers(dir, identity.Cluster{ID: cluster.ID, Coordinators: hostport.Union(t.Addresses, cluster.Coordinators), Etcd: cluster.Etcd}))
}

// loadPeers reads the saved addresses of the other coordinators. An etcd without data starts from
// theirs.
func loadPeers(dir identity.Dir, cluster string) (identity.Cluster, error) {
	var c identity.Cluster
	raw, err := wholefile.Read(filepath.Join(dir.Path(), backup.OthersFile))
	if errors.Is(err, fs.ErrNotExist) {
		return c, nil
	}
	if err == nil {
		err = json.Unmarshal(raw, &c)
	}
	if err != nil {
		return c, fmt.Errorf("read the addresses of the other coordinators: %s: %w", filepath.Join(dir.Path(), backup.OthersFile), err)
	}
	if c.ID != cluster { // left by a failed join
		return identity.Cluster{}, nil
	}
	if len(c.Etcd) == 0 { // left by a join that was interrupted after the admission
		joined, err := dir.Cluster()
		if err != nil {
			return c, err
		}
		c.Etcd = joined.Etcd
	}
	return c, nil
}

// SavePeers saves the addresses of the other coordinators. Without any, it removes the file.
func SavePeers(dir identity.Dir, c identity.Cluster) error {
	file := filepath.Join(dir.Path(), backup.OthersFile)
	if len(c.Coordinators) == 0 {
		if err := os.Remove(file); !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		return nil
	}
	raw, err := json.Marshal(c)
	if err != nil {
		return err
	}
	return wholefile.Bytes(file, wholefile.Private, append(raw, '\n'))
}

// SetEtcdAside renames the data of a removed etcd member, so that the next start does not use it.
func SetEtcdAside(dir identity.Dir) error {
	old := filepath.Join(dir.Path(), "etcd")
	err := wholefile.Rename(old, old+".removed-"+time.Now().UTC().Format("20060102-150405"))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

// requestAdmission asks the peers in turn to add this coordinator's etcd, until one does.
func (m *Membership) requestAdmission(ctx context.Context, name, url string) ([]store.Member, error) {
	began, warned := time.Now(), time.Time{}
	for {
		var errs []error
		for _, a := range m.saved.Coordinators {
			all, err := admit(ctx, m.creds, a, &pb.AdmitRequest{Name: name, Url: url})
			switch status.Code(err) {
			case codes.OK:
				return all, nil
			case codes.FailedPrecondition, codes.InvalidArgument, codes.PermissionDenied:
				return nil, errors.New(status.Convert(err).Message())
			}
			errs = append(errs, fmt.Errorf("coordinator %s: %s", a, status.Convert(err).Message()))
		}
		if now := time.Now(); ctx.Err() == nil && now.Sub(began) > probeTimeout*5 && now.Sub(warned) >= WarnInterval {
			m.log.Warn("waiting for another coordinator to admit this one", "for", now.Sub(began).Round(time.Second), "error", errors.Join(errs...))
			warned = now
		}
		if !backoff.Sleep(ctx, RetryInterval) {
			return nil, context.Cause(ctx)
		}
	}
}

func admit(ctx context.Context, creds *identity.Credentials, address string, req *pb.AdmitRequest) ([]store.Member, error) {
	conn, err := dialCoordinator(ctx, creds, address, "")
	if err != nil {
		return nil, err
	}
	defer conn.Close() //nolint:errcheck // nothing is in flight
	ctx, cancel := context.WithTimeout(ctx, admitTimeout)
	defer cancel()
	res, err := pb.NewCoordinatorsClient(conn).Admit(ctx, req)
	var out []store.Member
	for _, m := range res.GetMembers() {
		out = append(out, store.Member{ID: m.Id, Name: m.Name, Peers: m.Peers, Votes: m.Votes})
	}
	return out, err
}

// Leave asks a peer to remove this coordinator, so that the quorum no longer counts it. It needs
// the operator's identity in dir. It retries until ctx ends, because a peer may just be starting.
func (m *Membership) Leave(ctx context.Context, dir identity.Dir) error {
	creds, err := dir.Load(identity.SlotOperator)
	if err != nil {
		return err
	}
	for {
		var errs []error
		for _, r := range m.Records() {
			if r.Id == m.self {
				continue
			}
			err := requestRemoval(ctx, creds, r, m.self)
			if err == nil {
				return nil
			}
			errs = append(errs, err)
		}
		if len(errs) == 0 {
			return errors.New("no other coordinator is known")
		}
		if !backoff.Sleep(ctx, RetryInterval) {
			return errors.Join(errs...)
		}
	}
}

func requestRemoval(ctx context.Context, creds *identity.Credentials, other *pb.CoordinatorRecord, self string) error {
	conn, err := dialCoordinator(ctx, creds, other.Addresses[0], other.Id)
	if err != nil {
		return err
	}
	defer conn.Close() //nolint:errcheck // nothing is in flight
	ctx, cancel := context.WithTimeout(ctx, admitTimeout)
	defer cancel()
	_, err = pb.NewCoordinatorsClient(conn).RemoveCoordinator(ctx, &pb.RemoveCoordinatorRequest{Name: self})
	if status.Code(err) == codes.NotFound {
		return nil // already removed
	}
	return err
}

// dialCoordinator returns a connection to the coordinator with an id, or to any if id is empty.
func dialCoordinator(ctx context.Context, creds *identity.Credentials, address, id string, more ...grpc.DialOption) (*grpc.ClientConn, error) {
	return network.NewClient(ctx, address, creds.ClientCredentials(identity.Expect{Roles: []identity.Role{identity.RoleCoordinator}, ID: id}), more...)
}
