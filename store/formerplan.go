// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"
)

// ForgetFormer removes the former plan from a deployment's plan, which keeps its epoch. It follows
// the rules of Replace.
func ForgetFormer(ctx context.Context, l *Leadership, b Before) error {
	key, plan := PlanKey(b.Spec.Value.GetName()), proto.CloneOf(b.Plan.Value)
	plan.Former = nil
	raw, err := encode(key.name, plan)
	if err != nil {
		return err
	}
	_, err = l.commit(ctx, "write "+key.name, b.conditions(), clientv3.OpPut(key.name, raw))
	return err
}
