// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
)

// fromEarlier upgrades a release of an earlier chart and image: what is deployed there is
// deployed still, and makes the same picture.
func fromEarlier(ctx context.Context, c *cluster) error {
	const in = "earlier"
	now := c.imported
	defer func() { c.imported = now }()
	for _, k := range c.workers {
		var err error
		if c.imported, err = k.load(ctx, filepath.Join(c.before, "distorch-image.tar")); err != nil {
			return fmt.Errorf("%w\n`make test-kube` makes %s", err, c.before)
		}
	}
	if err := errors.Join(c.model(), c.namespace(ctx, in)); err != nil {
		return err
	}
	earlier := *c
	earlier.chart = filepath.Join(c.before, "distorch-chart.tgz")
	old, err := earlier.install(ctx, "d", in, earlier.values(1))
	if err != nil {
		return err
	}
	if err := old.client(ctx); err != nil {
		return err
	}
	first, err := old.deployAndPaint(ctx)
	if err != nil {
		return err
	}
	c.imported = now
	r := &release{c, old.name, old.namespace}
	if err := r.helm(ctx, "upgrade", c.values(1)); err != nil {
		return err
	}
	kept, err := r.distorch(ctx, "deployments")
	if err == nil && !strings.Contains(kept, "demo.safetensors") {
		err = fmt.Errorf("the upgrade lost the deployment:\n%s", kept)
	}
	if err != nil {
		return err
	}
	then, err := r.paint(ctx)
	if err == nil && then != first {
		err = fmt.Errorf("the picture was %s, and is %s after the upgrade", first, then)
	}
	return errors.Join(err, r.remove(ctx))
}
