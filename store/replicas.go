// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
)

// AmendReplicas replaces the on-demand stages of a deployment's plan by those of amended. The plan
// keeps its epoch and its other stages. It follows the rules of Replace.
func AmendReplicas(ctx context.Context, l *Leadership, b Before, amended *distorchv1.Plan) error {
	key, plan := PlanKey(b.Spec.Value.GetName()), proto.CloneOf(b.Plan.Value)
	plan.Stages = slices.DeleteFunc(plan.Stages, (*distorchv1.Stage).GetOnDemand)
	for _, s := range amended.GetStages() {
		if s.GetOnDemand() {
			plan.Stages = append(plan.Stages, s)
		}
	}
	if plan.Eviction != nil {
		plan.Eviction.Replicas = amended.GetEviction().GetReplicas()
	}
	plan.Kernels = amended.GetKernels()
	plan.Amendment++
	raw, err := encode(key.name, plan)
	if err != nil {
		return err
	}
	_, err = l.commit(ctx, "write "+key.name, b.conditions(), clientv3.OpPut(key.name, raw))
	return err
}
