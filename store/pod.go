// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"errors"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/types/known/wrapperspb"

	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// Errors of a pod that wants a node's name.
var (
	// ErrHeld is temporary: the pod before it still runs, or its lease has not ended.
	ErrHeld = errors.New("the previous pod still exists")
	// ErrShutOut is for the very pod that an operator removed.
	ErrShutOut = errors.New("this pod was removed from the cluster with `distorch nodes remove`; delete the pod, and the next one joins")
)

// PodKey is the pod that has a node's name.
func PodKey(name string) Key[*distorchv1.PodRecord] {
	return newKey[*distorchv1.PodRecord](kindPods, name)
}

// Pods are the pods that have nodes' names.
func Pods() Prefix[*distorchv1.PodRecord] { return newPrefix[*distorchv1.PodRecord]("", kindPods) }

// MeasuredKey is what the pods of a node's name have measured; write it with Put.
func MeasuredKey(name string) Key[*distorchv1.Measurements] {
	return newKey[*distorchv1.Measurements](kindMeasured, name)
}

// ClaimForPod gives a node's name to a pod: a free one, its own, or that of the pod before
// it on the same machine, which is a member no more. The cordon of the node stays. It
// returns *identity.NameTakenError for anybody else's, ErrHeld and ErrShutOut.
func (s *Store) ClaimForPod(ctx context.Context, name string, pod *distorchv1.PodRecord) error {
	for range redeemRetries {
		err := s.claimForPod(ctx, name, pod)
		if !errors.Is(err, ErrConflict) {
			return err
		}
	}
	return fmt.Errorf("claim name %s: %w", name, ErrConflict)
}

func (s *Store) claimForPod(ctx context.Context, name string, pod *distorchv1.PodRecord) error {
	id, err := identity.NodeIDOf(pod.GetKeyHash())
	if err != nil {
		return fmt.Errorf("claim name %s: %w", name, err)
	}
	holder, err := found(Get(ctx, s, nameKey(name)))
	if err != nil {
		return err
	}
	last, err := found(Get(ctx, s, PodKey(name)))
	if err != nil {
		return err
	}
	removed, err := found(Get(ctx, s, RemovedKey(id)))
	if err != nil {
		return err
	}
	same := last.Value.GetPodUid() == pod.GetPodUid()
	if err := s.shutOut(ctx, pod.GetPodUid()); err != nil {
		return err
	}
	pod.SinceUnix = s.now().Unix()
	writes, err := claims(name, pod)
	if err != nil {
		return err
	}
	conditions := []clientv3.Cmp{
		clientv3.Compare(clientv3.ModRevision(nameKey(name).name), "=", holder.Revision),
		clientv3.Compare(clientv3.ModRevision(PodKey(name).name), "=", last.Revision),
		clientv3.Compare(clientv3.ModRevision(RemovedKey(id).name), "=", removed.Revision),
	}
	if removed.Revision != 0 {
		writes = append(writes, clientv3.OpDelete(RemovedKey(id).name))
	}
	before := holder.Value.GetValue()
	if holder.Revision == 0 || before == pod.GetKeyHash() {
		_, err := s.commit(ctx, "claim name "+name, ErrConflict, conditions, writes...)
		return err
	}
	if last.Value.GetKeyHash() != before || last.Value.GetAccount() != pod.GetAccount() || last.Value.GetMachine() != pod.GetMachine() {
		return &identity.NameTakenError{Name: name, KeyHash: before}
	}
	return s.replacePod(ctx, name, before, id, same, conditions, writes)
}

// shutOut is an ErrShutOut if a pod has lost a node's name otherwise than to the next pod,
// whatever name and key it comes with.
func (s *Store) shutOut(ctx context.Context, uid string) error {
	pods, err := List(ctx, s, Pods())
	if err != nil {
		return err
	}
	for _, e := range pods.Entries {
		if e.Value.GetPodUid() != uid {
			continue
		}
		holder, err := found(Get(ctx, s, nameKey(e.Part(1))))
		if err != nil {
			return err
		}
		if holder.Value.GetValue() == e.Value.GetKeyHash() {
			continue
		}
		last, err := found(Get(ctx, s, PodKey(e.Part(1))))
		if err != nil {
			return err
		}
		if last.Revision != e.Revision {
			return ErrConflict // another node claimed the name concurrently
		}
		return ErrShutOut
	}
	return nil
}

// replacePod lets a node with a new key replace the node that had its name.
func (s *Store) replacePod(ctx context.Context, name, before, id string, same bool, conditions []clientv3.Cmp, writes []clientv3.Op) error {
	old, err := identity.NodeIDOf(before)
	if err != nil {
		return fmt.Errorf("claim name %s: %w", name, err)
	}
	node, err := found(Get(ctx, s, NodeKey(old)))
	if err != nil {
		return err
	}
	link, err := found(Get(ctx, s, LinkKey(old))) // which it has from before it measures its machine
	if err != nil {
		return err
	}
	if !same && (node.Revision != 0 || link.Leased) {
		return ErrHeld
	}
	cordon, err := found(Get(ctx, s, CordonKey(old)))
	if err != nil {
		return err
	}
	if cordon.Revision != 0 {
		raw, err := encode(CordonKey(id).name, cordon.Value)
		if err != nil {
			return err
		}
		writes = append(writes, clientv3.OpPut(CordonKey(id).name, raw))
	}
	out, err := s.revokeCertificate(ctx, name, old, 0, true)
	if err != nil {
		return err
	}
	if _, err := s.commit(ctx, "claim name "+name, ErrConflict, conditions, append(writes, out)...); err != nil {
		return err
	}
	return s.forgetNode(ctx, "claim name "+name, old)
}

// revokeCertificate adds a node's certificate to the revocation list. A pod's certificate lasts a month, and so
// does its record, because pods are many. joined is the revision of the node's name.
func (s *Store) revokeCertificate(ctx context.Context, name, id string, joined int64, pod bool) (clientv3.Op, error) {
	key, record := RemovedKey(id).name, &distorchv1.RemovedRecord{Name: name, SinceUnix: s.now().Unix()}
	if !pod {
		record.JoinedRevision, record.Proof = joined, s.removalProof(id, joined)
	}
	raw, err := encode(key, record)
	if err != nil || !pod {
		return clientv3.OpPut(key, raw), err
	}
	ctx, cancel := s.call(ctx)
	defer cancel()
	lease, err := s.client.Grant(ctx, int64(identity.AccountLifetime/time.Second))
	if err != nil {
		return clientv3.Op{}, fmt.Errorf("write %s: %w", key, explain(err))
	}
	return clientv3.OpPut(key, raw, clientv3.WithLease(lease.ID)), nil
}

// RemovePodNode removes a node that Kubernetes has no machine for any more, and forgets its
// pod, also where an operator removed the node before. One of the same name may join again.
func (s *Store) RemovePodNode(ctx context.Context, pod Entry[*distorchv1.PodRecord]) error {
	name := pod.Part(1)
	if err := s.RemoveNodeOf(ctx, name, pod.Value.GetKeyHash()); err != nil && !errors.Is(err, ErrNotFound) {
		return err
	}
	if err := Delete(ctx, s, MeasuredKey(name), 0); err != nil {
		return err
	}
	err := Delete(ctx, s, PodKey(name), pod.Revision)
	if errors.Is(err, ErrConflict) { // it is forgotten, or another has the name
		return nil
	}
	return err
}

func claims(name string, pod *distorchv1.PodRecord) ([]clientv3.Op, error) {
	holder, err := encode(nameKey(name).name, wrapperspb.String(pod.GetKeyHash()))
	if err != nil {
		return nil, err
	}
	record, err := encode(PodKey(name).name, pod)
	return []clientv3.Op{clientv3.OpPut(nameKey(name).name, holder), clientv3.OpPut(PodKey(name).name, record)}, err
}

// found has a zero entry for a record that is not there.
func found[T any](e T, err error) (T, error) {
	if errors.Is(err, ErrNotFound) {
		return *new(T), nil
	}
	return e, err
}
