// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package clusters

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/placement"
)

func TestNew(t *testing.T) {
	models, err := Models()
	if err != nil {
		t.Fatal(err)
	}
	for _, m := range models {
		for _, mix := range Mixes() {
			for seed := range uint64(4) {
				o := Options{Mix: mix, Hosts: 64, Model: m.Model, NoSingle: seed%2 == 1, Seed: seed}
				nodes := New(o)
				if diff := cmp.Diff(nodes, New(o)); diff != "" {
					t.Fatalf("the same seed gives others:\n%s", diff)
				}
				gpus, all := 0, placement.Bytes(0)
				for _, n := range nodes {
					if err := n.Validate(); err != nil {
						t.Fatal(err)
					}
					gpus += len(n.Devices)
					sum := n.RAM
					for _, d := range n.Devices {
						sum += d.Allocatable
						if d.Allocatable >= leastDevice(m.Model) {
							all += d.Allocatable
						}
					}
					if o.NoSingle && sum >= m.Model.Weights() {
						t.Errorf("%s, %s: a host of %s can hold %s", m.Name, mix, sum, m.Model.Weights())
					}
				}
				if gpus > 512 || all < m.Model.Weights() {
					t.Errorf("%s, %s, seed %d: %d GPUs, those that hold two blocks have %s", m.Name, mix, seed, gpus, all)
				}
			}
		}
	}
}
