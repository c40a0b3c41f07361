// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"fmt"
	"strings"
	"testing"
)

// retainedOn returns the weights that evicted plans keep on a device.
func retainedOn(n *Node, d *Device, plans []*Plan) (bytes uint64) {
	for _, p := range plans {
		for _, s := range cmp.Or(p.evictedToRAM(), &Plan{}).Stages {
			if s.Node == n.ID && s.Device == d.Name {
				bytes += s.Retained
			}
		}
	}
	return bytes
}

// An encoder of 10.8 GB, a diffusion model of 14.2 GB and a VAE of 1 GB take turns on a GPU of 24 GB.
func TestPartsMoveOnlyTheMissingBytes(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		ram  uint64
		want string // of each part when it returns: GB from RAM + GB from its file
	}{
		"RAM for all weights":         {64e9, "2.6+0.0 2.6+0.0 1.1+0.0"},
		"RAM for the evicted weights": {12e9, "2.6+0.0 2.6+0.0 1.1+0.0"},
		"too little RAM":              {4e9, "2.0+0.6 0.0+2.6 0.0+1.1"},
	} {
		t.Run(name, func(t *testing.T) {
			s := workflowSetup{encoder: 36, diffusion: 48, vae: 1, link: 117e6}
			cl := s.cluster()
			cl.drop("weak")
			n := cl.find("fast")
			n.HostMemory = c.ram
			s.runPrompt(t, cl)
			s.runPrompt(t, cl)
			for prompt := 3; prompt <= 4; prompt++ {
				var got []string
				for _, part := range []string{"text_encoder", "diffusion", "vae"} {
					before := cl.plan(part).evictedToRAM()
					s.runPart(t, cl, part)
					missing, fromRAM := cl.plan(part).Stages[0].wholeCopy(), uint64(0)
					if cl.plan(part).Resumes > 0 {
						missing -= before.Stages[0].Retained
						fromRAM = min(missing, before.Stages[0].ramCopyBytes())
					}
					got = append(got, fmt.Sprintf("%.1f+%.1f", float64(fromRAM)/1e9, float64(missing-fromRAM)/1e9))
					cl.release(part)
					cl.step(t)
				}
				if strings.Join(got, " ") != c.want {
					t.Errorf("prompt %d: %v, want %s", prompt, got, c.want)
				}
			}
		})
	}
}

func TestPartialEviction(t *testing.T) {
	t.Parallel()
	const holdsOneAndAHalf = 38e9
	for name, c := range map[string]struct {
		gpu, ram     uint64
		script, want string
		retaining    string // the entries with weights on the GPU
	}{
		"nothing is evicted while all fit":       {holdsTwo, holdsTwo, "a b", "a=gpu b=gpu", ""},
		"RAM needs to hold only the rest":        {holdsOneAndAHalf, 16e9, "a b a b", "a=ram b=gpu", "a"},
		"the GPU keeps weights without RAM":      {holdsOneAndAHalf, 2e9, "a b", "a=ram b=gpu", "a"},
		"the least recently used loses first":    {holdsOneAndAHalf, holdsTwo, "a b c", "a=ram b=ram c=gpu", "b"},
		"and is unloaded when nothing is left":   {holdsOneAndAHalf, 12e9, "a b c", "a=unloaded b=ram c=gpu", "b"},
		"a waiting entry keeps its weights":      {holdsOneAndAHalf, holdsTwo, "a +b +a", "a=waiting b=gpu", "a"},
		"an operator's deployment takes them":    {holdsOneAndAHalf, holdsTwo, "a b op", "a=ram b=ram op=gpu", "b"},
		"free clears the GPU":                    {holdsOneAndAHalf, holdsTwo, "a b free", "a=ram b=ram", ""},
		"also beside a run":                      {holdsOneAndAHalf, holdsTwo, "a +b free", "a=ram b=gpu", ""},
		"the first model of a pair that is idle": {holdsOneAndAHalf, holdsThree, "pair a", "a=gpu pair.low=ram pair=ram", "pair"},
	} {
		t.Run(name, func(t *testing.T) {
			cl := newCluster()
			cl.cacheNode("n", c.ram, c.gpu)
			cl.play(t, c.script)
			var retaining []string
			for _, spec := range cl.snapshot.Specs {
				if p := cl.plan(spec.Name).evictedToRAM(); p != nil && p.Stages[0].Retained > 0 {
					retaining = append(retaining, spec.Name)
				}
			}
			if cl.locations() != c.want || strings.Join(retaining, " ") != c.retaining {
				t.Errorf("after %q: %s, and %v retain weights; want %s, and %q", c.script, cl.locations(), retaining, c.want, c.retaining)
			}
		})
	}
}
