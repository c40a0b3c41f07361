// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/tensor"
)

// Sizes of a GPU and of RAM by the number of FLUX.1-dev models that they hold.
const (
	holdsOne   = 28e9
	holdsTwo   = 52e9
	holdsThree = 78e9
	holdsNone  = 8e9
)

// cacheNode adds a node that computes only on GPUs of the given sizes.
func (c *cluster) cacheNode(name string, ram uint64, gpus ...uint64) *Node {
	n := c.node(name, ram)
	for i, memory := range gpus {
		n.gpu(fmt.Sprint("cuda:", i), memory)
	}
	n.Devices, n.HostMemory = n.Devices[1:], ram
	return n
}

// changeUse changes how clients use an entry, both models of a pair alike.
func (c *cluster) changeUse(name string, change func(*CacheUse)) {
	c.revision++
	for i := range c.snapshot.Specs {
		if s := &c.snapshot.Specs[i]; s.Name == name || s.Name == name+".low" {
			change(s.Cache)
		}
	}
}

// claim has a client ask for an entry, which is deployed if it is new. Names that begin
// with "pair" have two models.
func (c *cluster) claim(name string) {
	if !slices.ContainsFunc(c.snapshot.Specs, func(s Spec) bool { return s.Name == name }) {
		s := fluxSpec(Spec{Split: "layers"})
		if strings.HasPrefix(name, "pair") {
			s.Name, s.Pair, s.Cache = name+".low", name+".low", &CacheUse{}
			c.deploy(s)
		}
		s.Name, s.Cache = name, &CacheUse{}
		c.deploy(s)
	}
	c.changeUse(name, func(u *CacheUse) {
		*u = CacheUse{ClaimedAt: c.revision, LastUsed: c.revision, Clients: []string{"of-" + name}}
	})
}

func (c *cluster) release(name string) {
	c.changeUse(name, func(u *CacheUse) { u.ClaimedAt, u.Clients = 0, nil })
}

// play runs a script and settles after each word: "a" is a whole run on entry a, "+a" its
// start and "-a" its end, "free" and "unload" are requests to free memory, "op" is an
// operator's deployment, and "kill:n" and "restart:n" concern node n.
func (c *cluster) play(t *testing.T, script string) {
	t.Helper()
	for word := range strings.FieldsSeq(script) {
		switch verb, node, _ := strings.Cut(word, ":"); {
		case verb == "kill":
			c.drop(node)
		case verb == "restart":
			c.find(node).Incarnation += "'"
		case word == "op":
			s := fluxSpec(Spec{Split: "layers"})
			s.Name = word
			c.deploy(s)
		case word == "free", word == "unload":
			for _, s := range c.snapshot.Specs {
				if s.Cache != nil {
					s.Cache.Free, s.Cache.Unload = true, word == "unload"
				}
			}
		case word[0] == '+':
			c.claim(word[1:])
		case word[0] == '-':
			c.release(word[1:])
		default:
			c.play(t, "+"+word)
			c.release(word)
		}
		c.step(t)
		c.room(t)
	}
}

// locations describes where each deployment is.
func (c *cluster) locations() string {
	var out []string
	for _, s := range c.snapshot.Specs {
		p, where := c.plan(s.Name), "unloaded"
		switch {
		case p.isWaiting():
			where = "waiting"
		case p.hasStages() && offloadedBytes(p) > 0:
			where = "streamed"
		case p.hasStages():
			where = "gpu"
		case p.evictedToRAM() != nil:
			where = "ram"
		case p != nil && p.Eviction == nil:
			where = "refused"
		}
		out = append(out, s.Name+"="+where)
	}
	slices.Sort(out)
	return strings.Join(out, " ")
}

func TestModelCache(t *testing.T) {
	t.Parallel()
	one := func(gpu, ram uint64) func(*cluster) { return func(c *cluster) { c.cacheNode("n", ram, gpu) } }
	two := func(c *cluster) {
		c.cacheNode("n", holdsTwo, holdsOne)
		c.cacheNode("o", holdsTwo, holdsOne)
	}
	for name, c := range map[string]struct {
		nodes        func(*cluster)
		script, want string
	}{
		"nothing is evicted while all fit":          {one(holdsTwo, holdsTwo), "a b", "a=gpu b=gpu"},
		"idle entries give way":                     {one(holdsTwo, holdsTwo), "a b a c", "a=ram b=ram c=gpu"},
		"entries keep a part of their weights":      {one(holdsOne, holdsTwo), "a b c d", "a=ram b=ram c=ram d=gpu"},
		"RAM that holds no whole model":             {one(holdsOne, holdsNone), "a b", "a=ram b=gpu"},
		"back from RAM":                             {one(holdsOne, holdsTwo), "a b a", "a=gpu b=ram"},
		"RAM that holds one":                        {one(holdsOne, holdsOne), "a b a", "a=gpu b=ram"},
		"a free GPU is used first":                  {two, "a b", "a=gpu b=gpu"},
		"the second client waits":                   {one(holdsOne, holdsTwo), "+a +b", "a=gpu b=waiting"},
		"and gets its turn":                         {one(holdsOne, holdsTwo), "+a +b -a", "a=ram b=gpu"},
		"in order of arrival":                       {one(holdsOne, holdsTwo), "+a +c +b -a", "a=ram b=waiting c=gpu"},
		"an entry in RAM waits too":                 {one(holdsOne, holdsTwo), "a +b +a", "a=waiting b=gpu"},
		"and stays there if its client gives up":    {one(holdsOne, holdsTwo), "a +b +a -a", "a=ram b=gpu"},
		"an idle entry goes before a busy one":      {one(holdsTwo, holdsTwo), "+a b +c", "a=gpu b=ram c=gpu"},
		"an operator's deployment is never evicted": {one(holdsOne, holdsTwo), "op a", "a=streamed op=gpu"},
		"an operator's deployment evicts":           {one(holdsOne, holdsTwo), "a op", "a=ram op=gpu"},
		"after the run":                             {one(holdsOne, holdsTwo), "+a op", "a=gpu op=waiting"},
		"an entry whose memory an operator took":    {one(holdsOne, holdsTwo), "a op a", "a=streamed op=gpu"},
		"a failover evicts":                         {two, "b op kill:o", "b=ram op=gpu"},
		"a failover does not wait":                  {two, "+a +b kill:n", "a=streamed b=gpu"},
		"an idle entry does not fail over":          {two, "a kill:n", "a=unloaded"},
		"nothing is loaded at boot":                 {one(holdsOne, holdsTwo), "a b restart:n", "a=unloaded b=unloaded"},
		"but on its next use":                       {one(holdsOne, holdsTwo), "a b restart:n a", "a=gpu b=unloaded"},
		"free":                                      {one(holdsTwo, holdsTwo), "op a free", "a=ram op=gpu"},
		"free with RAM for one":                     {one(holdsTwo, holdsOne), "a b a free", "a=ram b=ram"},
		"unload":                                    {one(holdsOne, holdsTwo), "a b unload", "a=unloaded b=unloaded"},
		"free during a run":                         {one(holdsOne, holdsTwo), "+a unload", "a=gpu"},
		"takes effect at its end":                   {one(holdsOne, holdsTwo), "+a unload -a", "a=unloaded"},
		"a pair is evicted as one":                  {one(holdsTwo, holdsThree), "pair a", "a=gpu pair.low=ram pair=ram"},
		"and returns as one":                        {one(holdsTwo, holdsThree), "pair a pair", "a=ram pair.low=gpu pair=gpu"},
		"and waits as one":                          {one(holdsOne, holdsThree), "+a +pair", "a=gpu pair.low=waiting pair=waiting"},
		"a processor":                               {func(c *cluster) { c.node("n", 32e9) }, "a b", "a=unloaded b=gpu"},
	} {
		t.Run(name, func(t *testing.T) {
			cl := newCluster()
			c.nodes(cl)
			if cl.play(t, c.script); cl.locations() != c.want {
				t.Errorf("after %q: %s, want %s", c.script, cl.locations(), c.want)
			}
		})
	}
}

func TestSwitchingBackResumesTheSameStages(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.cacheNode("n", holdsTwo, holdsOne)
	c.play(t, "a")
	first := c.plan("a").Epoch
	if c.play(t, "+b +a"); !c.plan("b").Stages[0].RAMCopy {
		t.Error("b keeps no copy in RAM, so switching back needs two transfers")
	}
	if e := c.plan("a").Eviction; e.Reason != "deployment b is in use by client of-b" || !slices.Equal(e.BlockedBy, []string{"b"}) {
		t.Errorf("a waits with %+v", e)
	}
	if c.play(t, "-b"); c.plan("a").Resumes != first {
		t.Errorf("a resumes epoch %d, want %d", c.plan("a").Resumes, first)
	}
}

func TestWaitingEntryKeepsItsExclusions(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.snapshot.Models = slices.Clone(c.snapshot.Models)
	for i := range c.snapshot.Models {
		c.snapshot.Models[i].Digest = "graph"
	}
	c.cacheNode("n", holdsTwo, holdsOne)
	c.play(t, "+a +b")
	failed := c.cacheNode("failed", holdsTwo, holdsOne)
	c.plan("b").Barred = []Barred{{Node: failed.ID, Name: failed.Name, Failed: true, Revision: failed.Revision}}
	if c.play(t, "+b"); c.locations() != "a=gpu b=waiting" {
		t.Errorf("%s, although b has failed on the only free node", c.locations())
	}
}

func TestPairSurvivesASnapshotBetweenItsTwoWrites(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.cacheNode("n", holdsThree, holdsTwo)
	c.play(t, "pair")
	epoch := c.plan("pair.low").Epoch
	c.changeUse("pair", func(u *CacheUse) { u.Free = true })
	c.apply(Step(c.snapshot)[:1])
	c.changeUse("pair", func(u *CacheUse) { u.Free = false })
	if c.step(t); c.locations() != "pair.low=ram pair=ram" {
		t.Fatalf("after half of an eviction: %s", c.locations())
	}
	c.claim("pair")
	c.apply(Step(c.snapshot)[:1])
	if c.step(t); c.locations() != "pair.low=gpu pair=gpu" || c.plan("pair.low").Resumes != epoch {
		t.Errorf("after half of a return: %s, resuming epoch %d", c.locations(), c.plan("pair.low").Resumes)
	}
}

func TestLossForecastCountsOnEvictions(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.cacheNode("n", holdsNone, holdsOne)
	c.cacheNode("o", holdsNone, holdsOne)
	c.play(t, "a b")
	want := c.plan("a").IfLost[0].Consequence
	if got := c.plan("b").IfLost; len(got) != 1 || got[0].Node != "o" || got[0].Consequence != want || c.plan("b").Fit != "" {
		t.Errorf("b has fit %q and the losses %+v, want %q", c.plan("b").Fit, got, want)
	}
}

func TestEntryInRAMIsPlacedAgainWhenANodeHasReturned(t *testing.T) {
	t.Parallel()
	c := newCluster()
	slow := c.cacheNode("slow", holdsThree, holdsOne)
	slow.Devices[0].Rates[1].Linear /= 4
	c.play(t, "a b")
	c.cacheNode("fast", holdsThree, holdsOne)
	if c.play(t, "a"); c.plan("a").Stages[0].Name != "fast" || c.locations() != "a=gpu b=gpu" {
		t.Errorf("%s, a on %s", c.locations(), c.plan("a").Stages[0].Name)
	}
}

func TestModelLargerThanAllMemoryEvictsNothing(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.cacheNode("n", 4e9, 12e9)
	for _, name := range []string{"idle", "op"} {
		s := Spec{Name: name, Model: "id-tiny", Workload: Workload{Dims: words(64)}}
		if name == "idle" {
			s.Cache = &CacheUse{ClaimedAt: 1}
		}
		c.deploy(s)
	}
	c.step(t)
	c.play(t, "-idle +huge")
	if got := c.locations(); got != "huge=refused idle=gpu op=gpu" {
		t.Error(got)
	}
	asked := Propose(c.snapshot, fluxSpec(Spec{}))
	for _, why := range []string{c.plan("huge").Infeasible, asked.Plan.Infeasible} {
		if !strings.Contains(why, "needs 23.8 GB, nodes offer") || !strings.Contains(why, "memory is in use by op:") {
			t.Errorf("the refusal is %q", why)
		}
	}
}

func TestProposeCountsCacheEntriesAsFree(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.cacheNode("n", holdsTwo, holdsOne)
	want := Propose(c.snapshot, fluxSpec(Spec{})).Plan
	c.play(t, "a +b")
	if got := Propose(c.snapshot, fluxSpec(Spec{})).Plan; got.Forecast != want.Forecast || !got.hasStages() {
		t.Errorf("forecast %+v beside cache entries, %+v without", got.Forecast, want.Forecast)
	}
}

// Random runs on random machines never overcommit memory or evict a model in use, and every
// request is served when the runs before it have ended.
func TestModelCacheProperties(t *testing.T) {
	t.Parallel()
	for seed := range uint64(8) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			r, c := rand.New(rand.NewPCG(seed, 0)), newCluster()
			coarse := dev // as large, with fewer blocks to search
			coarse.Hidden, coarse.Heads, coarse.MLP, coarse.Double, coarse.Single = 7680, 60, 30720, 3, 6
			c.snapshot.Models[0] = testModel("flux-bf16", coarse, tensor.BF16)
			for i := range 1 + r.IntN(2) {
				c.cacheNode(fmt.Sprint("n", i), 30e9+r.Uint64N(70e9), 12e9+r.Uint64N(45e9))
			}
			var claimed []string
			settle := func(word string) {
				running := slices.DeleteFunc(slices.Clone(claimed), func(name string) bool { return !c.plan(name).hasStages() })
				c.play(t, word)
				for _, name := range running {
					if !c.plan(name).hasStages() {
						t.Fatalf("%s evicts %s during its run: %s", word, name, c.locations())
					}
				}
			}
			finishOne := func() {
				i := slices.IndexFunc(claimed, func(name string) bool { return c.plan(name).hasStages() })
				if i < 0 {
					t.Fatalf("deadlock: %s", c.locations())
				}
				name := claimed[i]
				claimed = slices.Delete(claimed, i, i+1)
				settle("-" + name)
			}
			for range 16 {
				if name := []string{"a", "b", "c", "pair"}[r.IntN(4)]; slices.Contains(claimed, name) {
					finishOne()
				} else {
					settle("+" + name)
					claimed = append(claimed, name)
				}
			}
			for len(claimed) > 0 {
				finishOne()
			}
		})
	}
}
