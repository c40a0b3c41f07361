// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"fmt"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
)

// Before is what a deployment had when its next plan was decided; Entries are zero where
// there is none.
type Before struct {
	Spec Entry[*distorchv1.DeploymentSpec]
	Plan Entry[*distorchv1.Plan]
	Next Entry[*distorchv1.Plan] // that was to take the plan's place
}

// epoch is the one after all that agents may have, or have had, stages of.
func (b Before) epoch() uint64 {
	return max(b.Plan.Value.GetEpoch(), b.Plan.Value.GetSpent(), b.Next.Value.GetEpoch()) + 1
}

func (b Before) conditions() []Condition {
	name := b.Spec.Value.GetName()
	return []Condition{Unchanged(SpecKey(name), b.Spec.Revision), Unchanged(PlanKey(name), b.Plan.Revision), Unchanged(NextKey(name), b.Next.Revision)}
}

// Replace writes a copy of plan as a deployment's plan, with the next epoch. It discards a plan that is
// loaded beside the current one. It returns ErrNotLeader unless l still leads, and ErrConflict unless the
// records in b are unchanged and every condition holds. b has a zero Entry for an absent plan.
func Replace(ctx context.Context, l *Leadership, b Before, plan *distorchv1.Plan, conditions ...Condition) (Entry[*distorchv1.Plan], error) {
	return b.write(ctx, l, false, b.epoch(), plan, conditions...)
}

// WriteNext has a plan loaded beside the one that serves, under the rules of Replace.
func WriteNext(ctx context.Context, l *Leadership, b Before, plan *distorchv1.Plan, conditions ...Condition) (Entry[*distorchv1.Plan], error) {
	return b.write(ctx, l, true, b.epoch(), plan, conditions...)
}

// Promote makes the next plan, which is loaded, the deployment's, under the rules of Replace.
func Promote(ctx context.Context, l *Leadership, b Before) (Entry[*distorchv1.Plan], error) {
	next := proto.CloneOf(b.Next.Value)
	next.Relieves = b.Plan.Value.GetEpoch()
	return b.write(ctx, l, false, next.GetEpoch(), next)
}

// GiveUp removes a deployment's next plan, whose epoch is not used again. It happens only if l
// still leads (ErrNotLeader) and both plans are those that were read (ErrConflict).
func GiveUp(ctx context.Context, l *Leadership, deployment string, b Before) error {
	plan, next := PlanKey(deployment), NextKey(deployment)
	ops := []clientv3.Op{clientv3.OpDelete(next.name)}
	if b.Plan.Value != nil {
		stays := proto.CloneOf(b.Plan.Value)
		stays.Spent = b.Next.Value.GetEpoch()
		raw, err := encode(plan.name, stays)
		if err != nil {
			return err
		}
		ops = append(ops, clientv3.OpPut(plan.name, raw))
	}
	_, err := l.commit(ctx, "give up "+next.name, []Condition{Unchanged(plan, b.Plan.Revision), Unchanged(next, b.Next.Revision)}, ops...)
	return err
}

func (b Before) write(ctx context.Context, l *Leadership, beside bool, epoch uint64, plan *distorchv1.Plan, conditions ...Condition) (none Entry[*distorchv1.Plan], _ error) {
	name := b.Spec.Value.GetName()
	key, before := PlanKey(name), b.Plan
	if beside {
		key, before = NextKey(name), b.Next
	}
	if SpecKey(name).name != b.Spec.Key {
		return none, fmt.Errorf("write %s: the spec is that of %s", key, b.Spec.Key)
	}
	next, ok := proto.Clone(plan).(*distorchv1.Plan)
	if !ok {
		return none, fmt.Errorf("write %s: cannot copy the plan", key)
	}
	next.Epoch, next.Generation, next.Beside = epoch, b.Spec.Value.GetGeneration(), beside
	raw, err := encode(key.name, next)
	if err != nil {
		return none, err
	}
	ops := []clientv3.Op{clientv3.OpPut(key.name, raw)}
	if !beside && b.Next.Revision != 0 {
		ops = append(ops, clientv3.OpDelete(NextKey(name).name))
	}
	revision, err := l.commit(ctx, "write "+key.name, append(conditions, b.conditions()...), ops...)
	if err != nil {
		return none, err
	}
	created := before.Created
	if created == 0 {
		created = revision
	}
	return Entry[*distorchv1.Plan]{Key: key.name, Value: next, Revision: revision, Created: created}, nil
}

// DeletePlan removes the plan of a deployment whose spec is gone, under the
// rules of Replace.
func DeletePlan(ctx context.Context, l *Leadership, previous Entry[*distorchv1.Plan]) error {
	name := previous.Part(1)
	key := PlanKey(name)
	return FencedDelete(ctx, l, key, Unchanged(SpecKey(name), 0), Unchanged(key, previous.Revision))
}
