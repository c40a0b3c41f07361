// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package patches

import (
	"context"
	"slices"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// Prepare gives a deployment that is about to be placed the LoRAs of its next run, and removes idle ones, so
// that it loads once. With isSecond, it changes the second model of the deployment's pair. It does not wait
// for the load. It only logs errors, because Ensure reports them to the run's first forward.
func (p *Patches) Prepare(ctx context.Context, deployment string, isSecond bool, digests []string, file func(digest string) (string, error)) {
	st, err := p.cfg.Deployments.ReadState(ctx)
	if err == nil {
		if isSecond {
			deployment = st.Specs[deployment].Value.GetSecond()
		}
		if spec := st.Specs[deployment]; needsPlacement(spec.Value, st.Plans[deployment].Value) {
			c := &change{Patches: p, deployment: deployment, digests: unique(digests), file: file}
			err = c.replaceIdle(ctx, spec)
		}
	}
	if err != nil {
		p.log.Debug("cannot set client LoRAs before the load", "deployment", deployment, "error", err)
	}
}

// needsPlacement reports whether the next use of a hand-written spec makes a new plan. Both arguments may be nil.
func needsPlacement(spec *pb.DeploymentSpec, plan *pb.Plan) bool {
	isCurrent := plan.GetDeploymentId() == spec.GetId() && plan.GetGeneration() == spec.GetGeneration()
	isPlaced := len(plan.GetStages()) > 0 || plan.GetEviction().GetInRam() != nil || plan.GetEviction().GetWaiting()
	return spec != nil && spec.Recorded == nil && (!isCurrent || !isPlaced)
}

// replaceIdle writes the spec with the change's LoRAs and those that other runs use.
func (c *change) replaceIdle(ctx context.Context, spec store.Entry[*pb.DeploymentSpec]) error {
	defer c.want(c.digests)()
	before, missing := brought(spec.Value), lacking(spec.Value.GetLoras(), c.digests)
	kept := slices.DeleteFunc(slices.Clone(before), func(d string) bool { return !slices.Contains(c.digests, d) && !c.isBusy(c.deployment, d) })
	if len(missing) == 0 && len(kept) == len(before) {
		return nil
	}
	for _, d := range missing {
		if err := c.keep(ctx, d); err != nil {
			return err
		}
	}
	c.touch(c.deployment, c.digests)
	_, err := c.cfg.Deployments.Bring(ctx, c.deployment, append(kept, missing...), spec.Revision)
	return err
}
