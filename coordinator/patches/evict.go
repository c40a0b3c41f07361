// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package patches

import (
	"cmp"
	"context"
	"math"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// maxSlowdown is the factor by which idle LoRAs may lengthen a forward before they are evicted.
// It is above 1 so that small LoRAs stay loaded for a user who alternates between them.
const maxSlowdown = 1.03

// Pin keeps LoRAs from being evicted until release is called.
func (p *Patches) Pin(digests []string) (release func()) { return p.want(digests) }

// isBusy reports whether a request or an open run uses a LoRA of a deployment.
func (p *Patches) isBusy(deployment, digest string) bool {
	if p.cfg.InUse == nil {
		return p.idle(deployment, digest) <= busyFor
	}
	p.mu.Lock()
	pinned := p.wants[digest] > 0
	p.mu.Unlock()
	return pinned || slices.Contains(p.cfg.InUse(deployment), digest)
}

// evict removes idle LoRAs from next, the least recently used first, until the others do not slow
// the request. The error is ResourceExhausted if only LoRAs of other runs keep it from fitting.
func (c *change) evict(ctx context.Context, next []string) ([]string, error) {
	planner := c.cfg.Deployments
	if len(next) == len(c.digests) {
		return next, nil
	}
	idle := slices.DeleteFunc(slices.Clone(next), func(d string) bool { return slices.Contains(c.digests, d) || c.isBusy(c.deployment, d) })
	slices.SortStableFunc(idle, func(a, b string) int { return cmp.Compare(c.idle(c.deployment, b), c.idle(c.deployment, a)) })
	without := func(evicted []string) []string {
		return slices.DeleteFunc(slices.Clone(next), func(d string) bool { return slices.Contains(evicted, d) })
	}
	best, err := planner.ForecastLoRAs(ctx, c.deployment, without(idle))
	if err != nil {
		return nil, err
	}
	if math.IsInf(best, 1) {
		if alone, err := planner.ForecastLoRAs(ctx, c.deployment, c.digests); err == nil && !math.IsInf(alone, 1) {
			return nil, status.Errorf(codes.ResourceExhausted, "deployment %s has no memory for these LoRAs beside those of another run; try again when that run has ended", c.deployment)
		}
		return without(idle), nil // Bring gives the numbers
	}
	for n := range idle {
		if seconds, err := planner.ForecastLoRAs(ctx, c.deployment, without(idle[:n])); err == nil && seconds <= best*maxSlowdown {
			return without(idle[:n]), nil
		}
	}
	return without(idle), nil
}

// Trim evicts the idle LoRAs that slow a run which brings no new one. digests are the run's own.
// It acts only if weights have made way for LoRAs, since loading a plan takes time too.
func (p *Patches) Trim(ctx context.Context, deployment string, digests []string) error {
	digests = unique(digests)
	st, _, err := p.cfg.Deployments.State(ctx)
	if err != nil || !isShortOfMemory(st.Plans[deployment].Value) {
		return err
	}
	done, err := p.turn(ctx, deployment)
	if err != nil {
		return late(err, "another change of the deployment's LoRAs", deployment)
	}
	defer done()
	if st, _, err = p.cfg.Deployments.State(ctx); err != nil {
		return err
	}
	spec, c := st.Specs[deployment], &change{Patches: p, deployment: deployment, digests: digests}
	if c.was = brought(spec.Value); len(lacking(spec.Value.GetLoras(), digests)) > 0 {
		return nil // Ensure evicts
	}
	next, err := c.evict(ctx, c.was)
	if err == nil && len(next) < len(c.was) {
		if c.at, err = p.cfg.Deployments.Bring(ctx, deployment, next, spec.Revision); err == nil {
			return c.run(ctx)
		}
	}
	if err != nil { // the run still works on the plan that is loaded
		p.log.Debug("cannot evict idle LoRAs", "deployment", deployment, "error", err)
	}
	return nil
}

// isShortOfMemory reports whether a plan offloads blocks, or dequantises them at every use.
func isShortOfMemory(p *pb.Plan) bool {
	return slices.ContainsFunc(p.GetStages(), func(s *pb.Stage) bool {
		return s.GetStored() || slices.ContainsFunc(s.GetTiers(), func(t *pb.BlockTier) bool { return t.GetKind() != pb.BlockTier_DEVICE })
	})
}
